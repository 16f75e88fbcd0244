"""What an Accelerate script gets for a loader that it has prepared.

The one over the training set gives the ring's batches. Any other is read by each worker from its beginning to its end,
as if it were the only process: so there is nothing to gather, and no sample comes twice to fill up the last batch.
What the model makes of the batches may be computed by all together: `shared_evaluation`.
"""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch.utils.data import DataLoader, Dataset

from reknit.core.errors import UsageError
from reknit.worker.data.batches import Collate, Fetch, seed_all
from reknit.worker.data.loader.autotune import Autotune
from reknit.worker.data.loader.prefetch import ProcessInit
from reknit.worker.data.script_random_generators import Own
from reknit.worker.evaluation.evaluation import untouched
from reknit.worker.process import script_misuse
from reknit.worker.state.tracked import Tracked
from reknit.worker.torchrun_script.batches.script_loader_adapter import Several, StepsLoader

from .batch_order import Batch, BatchOrder, Epochs

_SAME = ("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context")


@dataclasses.dataclass(slots=True)
class Reading:
    """What the script has read last."""

    alone: bool = False  # a batch of a loader that each worker reads by itself: it has seen, or will see, all of them
    loaders: int = 0  # that it has prepared
    gathers: int = 0  # so far, of such batches
    summed: str = ""  # the call by which a value of each process was asked for there


class _Batches:
    """An iterator that notes who has read."""

    def __init__(self, batches: Iterator[Any], reading: Reading) -> None:
        self._batches, self._reading = batches, reading

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        self._reading.alone = False  # the loader's own batches say otherwise, below
        return next(self._batches)


class _SeededBatches(Dataset[Any]):
    def __init__(self, dataset: Any, collate: Collate, order: list[Batch], seed: int) -> None:
        self._fetch, self._own = Fetch(dataset, collate), Own(dataset=dataset, collate=collate)
        self._order, self._seed = order, seed

    def __getitem__(self, number: int) -> Any:
        began = time.monotonic()
        seed_all(self._seed + number)
        self._own.seed(self._seed + number)
        return self._fetch(self._order[number]).batch, time.monotonic() - began


def _same(batch: Any) -> Any:
    return batch


class SharedLoader(DataLoader[Any]):
    """See the module.

    Args:
        theirs: the script's loader, as it was given to `prepare`.
        epochs: its batches.
        share: of one process, in batches.
        processes: V.
        place: brings a batch to its device.
        reading: told of what is read.
    """

    use_stateful_dataloader = False

    def __init__(
        self,
        theirs: DataLoader[Any],
        epochs: Epochs,
        *,
        share: int,
        processes: int,
        place: Callable[[Any], Any],
        reading: Reading,
    ) -> None:
        same = {name: getattr(theirs, name) for name in _SAME}
        if theirs.num_workers:
            same["prefetch_factor"] = theirs.prefetch_factor
        super().__init__(theirs.dataset, batch_sampler=BatchOrder(epochs), **same)
        self._options, self._epochs = same, epochs
        self._size = theirs.batch_size or getattr(theirs.batch_sampler, "batch_size", None)
        self._whole = bool(getattr(theirs.batch_sampler, "drop_last", theirs.drop_last))
        self._share, self._processes = share, processes
        self._place, self._reading = place, reading
        self.id = reading.loaders = reading.loaders + 1
        self._trains = self._read = False
        self._autotune = Autotune(self)

    def __len__(self) -> int:
        """Batches of an epoch: of one process, or all if that is what the script gets."""
        return super().__len__() if self._read and not self._trains else self._share

    @property
    def total_batch_size(self) -> int:
        """Samples in the batches that all processes have at once."""
        return (self._size or 1) * self._processes

    @property
    def total_dataset_length(self) -> int:
        """Samples in the dataset."""
        return len(self.dataset)  # type: ignore[arg-type]

    def set_epoch(self, epoch: int) -> None:
        """The ring counts them."""

    def __iter__(self) -> Any:
        return _Batches(super().__iter__(), self._reading)

    def _get_iterator(self) -> Any:
        left, gathers = self.count(), self._reading.gathers
        try:
            for batch in super()._get_iterator():
                self.evaluates()
                left -= 1
                yield self._place(batch)
        except GeneratorExit:
            if left and self._reading.gathers > gathers and self._processes > 1:
                script_misuse.tell(
                    "evaluation cut short",
                    f"an evaluation was left before its loader's end. Each round has one batch here, and "
                    f"{self._processes} under `accelerate launch`: a limit on rounds lets it see that many times fewer",
                )
            raise

    def count(self) -> int:
        """An evaluation begins: the number of all batches. Raises UsageError: this is the loader to train with."""
        if self._trains:
            raise UsageError(
                "the loader over the training set is read outside of the training loop",
                hint="prepare another DataLoader over the same dataset for that",
            )
        with untouched(Tracked()):  # the order is drawn once, which for a newcomer is in another evaluation
            return len(self._epochs.batches(0))

    def evaluates(self) -> None:
        """The script will see all batches, also if other workers have computed what it gathers of the first ones."""
        self._read = self._reading.alone = True

    def seeded(self, numbers: Sequence[int], seed: int) -> Iterator[Any]:
        """Read some batches of an evaluation, each under random numbers of its own."""
        options = self._options | {"collate_fn": _same}
        options["worker_init_fn"] = ProcessInit(os.getpid(), self, self.worker_init_fn)
        batches = _SeededBatches(self.dataset, self.collate_fn, self._epochs.batches(0), seed)
        loader = DataLoader(batches, batch_size=None, sampler=numbers, **options)
        self._autotune.begin(loader)
        loader.num_workers = min(loader.num_workers, len(numbers))
        return map(self._arrived, loader)

    def _arrived(self, fetched: tuple[Any, float]) -> Any:
        self._autotune.fetched(fetched[1])
        return self._place(fetched[0])

    def steps_of(self, rounds: int) -> StepsLoader:
        """See `loader_of_steps.HasSteps`: this is the one to train with."""
        self._trains = True
        self._reading.alone, self._reading.gathers, self._reading.summed = False, 0, ""  # that was no evaluation
        options = dict(self._options)
        if rounds > 1:
            if self._size is None:
                raise UsageError(
                    "gradient accumulation over batches of different sizes can't be served",
                    hint="give the DataLoader a batch_size, or leave gradient_accumulation_steps at 1",
                )
            options |= {"collate_fn": Several(self.collate_fn, self._size, rounds), "pin_memory": False}
        order = BatchOrder(self._epochs, self._processes, rounds, whole=self._whole)
        loader: DataLoader[Any] = DataLoader(self.dataset, batch_sampler=order, **options)
        return StepsLoader(loader, self._size or 1, order, self._place)
