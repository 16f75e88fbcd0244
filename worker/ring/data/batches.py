"""Fetches and collates micro-batches, and seeds the random number generators (RNGs) for each.

Each part of a step has a separate seed, which is derived from ``slot_seed(seed, step, index)``:

    Part of the step                 Index
    before the first micro-batch     `_BEFORE_FIRST_SLOT`
    loading a micro-batch            its slot
    after the last micro-batch       the number of slots, plus one for each repeated pass

A forward pass continues with the RNG state that loading has left. Prefetching sources instead
reseed with the lowest bit flipped, so that dropout does not repeat the augmentations' numbers.
"""

from __future__ import annotations

import abc
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch.utils.data import default_collate

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.events import DatasetFingerprint
from reknit.events.common import Order
from reknit.job.sampling.drawn_order import EpochOrder
from reknit.job.sampling.sample_order import IndexedSchedule, SampleSchedule, slot_seed
from reknit.job.sampling.stream_position import LaneNote
from reknit.worker.process.global_generators import seed_all

from . import collated_size, dataset_fingerprint
from .random_generators import ReachableGenerators, seed_each

Collate = Callable[[list[Any]], Any]
_BEFORE_FIRST_SLOT = -1  # Selects the seed for the code that precedes a step's micro-batches.


def length_of(dataset: Any, call: str = "ring.steps") -> int:
    """Return the length of a map-style dataset.

    ``call`` names the calling API in error messages.
    """
    if not hasattr(dataset, "__getitem__") or not hasattr(dataset, "__len__"):
        raise UnsupportedInRingMode(
            f"{type(dataset).__name__} cannot be split by sample: it has no __len__ or no "
            "__getitem__",
            hint=(
                f"pass a map-style dataset to {call}; the samples of an iterable have no indices "
                "that all workers could share"
            ),
        )
    length = len(dataset)
    if length < 1:
        raise UsageError(
            f"the dataset passed to {call} is empty", hint="check its path and filters"
        )
    return length


class Fetched(msgspec.Struct, frozen=True):
    """A collated micro-batch and its size."""

    batch: Any
    # Number of samples in the batch. It is less than requested if the collate function dropped
    # some.
    size: int
    # Warning to print if the loss is weighted by `size`, or None if the size is certain.
    size_warning: str | None = None
    # Additional information from the source, such as a position in a stream.
    metadata: Any = None


class Fetch:
    """Loads and collates samples by index, using the dataset's ``__getitems__`` if it has one."""

    def __init__(self, dataset: Any, collate: Collate | None = None) -> None:
        self._has_custom_collate = collate is not None
        self._dataset = dataset
        self._collate = collate or default_collate
        self._getitems: Callable[[Sequence[int]], Any] | None = getattr(
            dataset, "__getitems__", None
        )

    def __call__(self, ids: Sequence[int]) -> Fetched:
        """Load the dataset samples with the given indices and collate them into a micro-batch."""
        if self._getitems is None:
            return self.collate([self._dataset[index] for index in ids])

        loaded = self._getitems(list(ids))
        if not self._has_custom_collate or len(loaded) in (0, len(ids)):
            return self.collate(loaded)

        # The dataset has either dropped samples or collated them, as in `(inputs, targets)`. The
        # length of its result may thus be the number of fields.
        fetched = self.collate(loaded)
        size = None
        if not isinstance(loaded, list):  # A list is assumed to contain samples, not fields.
            size = collated_size.size_from_fields(fetched.batch, len(ids), shapes=set())
        if size is None:
            size = fetched.size
        return Fetched(fetched.batch, size, collated_size.size_warning(size, len(ids), missing=0))

    def collate(self, items: list[Any]) -> Fetched:
        """Collate loaded samples, and determine how many of them the batch contains."""
        if not self._has_custom_collate:
            batch = self._collate(items) if items else None
            return Fetched(batch, len(items))

        missing = sum(item is None for item in items)
        try:
            batch = self._collate(items)
        except Exception:
            if missing < len(items):
                raise
            batch = None  # All samples were None, so there was nothing to collate.

        if batch is None and not missing:
            # The collate function returns nothing; the script gets its data elsewhere.
            return Fetched(None, len(items))
        size = collated_size.size_of(batch, items)
        size_warning = collated_size.size_warning(size, len(items), missing)
        if size is None:
            size = len(items)
        return Fetched(batch, size, size_warning)


class _SlotSamples(NamedTuple):
    step: int
    slot: int
    ids: tuple[int, ...]


class Seeder:
    """Seeds the global RNGs together with those that the script's objects hold."""

    def __init__(self, dataset: Any, collate: Collate | None) -> None:
        self._reachable = ReachableGenerators(dataset=dataset, collate=collate)
        self._declared: list[tuple[str, Any]] = []
        self._has_loaded = False

    def declare(self, generators: list[tuple[str, Any]]) -> None:
        """Set the RNGs of the ``State``. See `random_generators.find_declared`."""
        self._declared = generators

    def seed_data(self, seed: int) -> None:
        """Seed the global RNGs and those of the dataset and the collate function."""
        seed_all(seed)
        self._reachable.seed(seed)

    def seed_data_and_state(self, seed: int) -> None:
        """Seed the RNGs of `seed_data`, and those of the ``State``."""
        self.seed_data(seed)
        if self._declared:
            seed_each(self._declared, seed)

    def after_load(self) -> None:
        """Search for RNGs again after the first load, in which a dataset may create one."""
        if not self._has_loaded:
            self._has_loaded = True
            self._reachable.refresh()


def _no_slots(_step: int) -> Sequence[int]:
    # A lambda could not be pickled for loader processes that are not started with `fork`.
    return ()


class Batches(abc.ABC):
    """A source of micro-batches that follows a sample schedule.

    A *slot* is the index of a micro-batch in a step. The samples and the seed of a micro-batch
    depend on its step and slot, but not on the worker. If a worker dies while it computes slot 3 of
    step 10, another worker's ``fetch(10, 3)`` thus gives the same augmentations and dropout masks.

    In each step, the training thread calls `start`, then `fetch` for each of its slots, and after
    the all-reduce `advance_after_commit` and `seed_after_micro_batches`. Other threads may call
    only the methods that are marked as thread-safe.

    A subclass implements `_load_slot`. The defaults of the other methods suit a dataset whose
    position follows from the step.

    Attributes:
        first_order_digest: Identifies the first epoch's sample order, or is None if the schedule
            determines that order.
    """

    def __init__(
        self,
        dataset: Any,
        schedule: SampleSchedule,
        collate: Collate | None = None,
        *,
        first_order_digest: int | None = None,
    ) -> None:
        self.schedule = schedule
        self.dataset = dataset
        self.first_order_digest = first_order_digest
        self.seeder = Seeder(dataset, collate)
        self._last_samples: _SlotSamples | None = None
        self._last_fetch = Fetched(None, 0)
        self._expected_slots: Callable[[int], Sequence[int]] = _no_slots

    @abc.abstractmethod
    def _load_slot(self, step: int, slot: int) -> Fetched:
        """Load a micro-batch, and leave the RNGs in the state in which its forward pass starts."""

    def set_expected_slots(self, expected_slots: Callable[[int], Sequence[int]]) -> None:
        """Set the function that predicts this worker's slots in a step, for prefetching."""
        self._expected_slots = expected_slots

    def close(self) -> None:  # noqa: B027 - It is optional.
        """Release the resources that load micro-batches, such as data loader processes."""

    def fingerprint(self, seconds: float, /) -> DatasetFingerprint:
        """Return a fingerprint of the dataset's content, within about ``seconds`` of CPU time."""
        assert self.schedule.samples is not None  # A stream overrides this method.
        return dataset_fingerprint.compute(
            self.dataset, self.schedule.samples, self.seeder.seed_data, seconds=seconds
        )

    # ---------------------------------------------------------------------- Position in the dataset

    def epoch_of(self, step: int) -> int:
        """Return the epoch that contains ``step``."""
        return self.schedule.epoch_of(step)

    def ends_epoch(self, step: int) -> bool:
        """Return whether ``step`` is the last step of an epoch."""
        return (step + 1) % self.schedule.steps_per_epoch == 0

    def is_exhausted(self) -> bool:
        """Return whether a data source of unknown length is exhausted."""
        return False

    def advance_after_commit(self, step: int, notes: Sequence[tuple[int, LaneNote]]) -> None:  # noqa: B027 - It is optional.
        """Advance the position in an iterable dataset after a step is committed.

        Does nothing for other datasets.
        """

    def lane_note(self, _step: int, _slot: int, /) -> LaneNote | None:
        """Return a micro-batch's size and stream position for the peers, if they need them."""
        return None

    def auditable(self, _step: int, /) -> bool:
        """Return whether a peer's micro-batch in this step can be loaded cheaply to verify it."""
        return True

    def needs_long_seek(self, _step: int, _slot: int, /) -> bool:
        """Return whether loading a micro-batch skips over a large part of an iterable dataset."""
        return False

    def export(self) -> Any:
        """Return the position in the dataset for saving, or None if the step determines it."""
        return None

    def restore(self, position: Any, step: int) -> None:  # noqa: B027 - It is optional.
        """Restore the dataset position that `export` saved before ``step``.

        ``position`` is None if none was saved.
        """

    # ---------------------------------------------------------------------------- Samples of a step

    def count(self, step: int) -> int:
        """Return the number of samples in the global batch of ``step``."""
        return self.schedule.sample_count(step)

    def epoch_order(self, _step: int, /) -> EpochOrder | None:
        """Return the sample order of the step's epoch, if a sampler has already produced it.

        Thread-safe.
        """
        return None

    @property
    def size(self) -> int:
        """The number of samples in the most recently fetched batch."""
        return self._last_fetch.size

    @property
    def size_warning(self) -> str | None:
        """The warning to print if the loss is weighted by an uncertain batch size, or None."""
        return self._last_fetch.size_warning

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return the dataset indices of the samples in micro-batch ``slot`` of ``step``.

        Thread-safe.
        """
        cached = self._last_samples
        if cached is not None and (cached.step, cached.slot) == (step, slot):
            return cached.ids
        assert isinstance(self.schedule, IndexedSchedule)
        ids = tuple(self.schedule.slot_samples(step, slot).tolist())
        self._last_samples = _SlotSamples(step, slot, ids)
        return ids

    def fetch(self, step: int, slot: int) -> Any:
        """Return micro-batch ``slot`` of ``step``, and seed the RNGs for its forward pass.

        `size` and `size_warning` describe this batch until the next call.
        """
        self._last_fetch = self._load_slot(step, slot)
        return self._last_fetch.batch

    # -------------------------------------------------------------------------------------- Seeding

    def start(self, step: int) -> None:
        """Seed the RNGs for the code that runs before the first micro-batch of ``step``."""
        self.seeder.seed_data_and_state(slot_seed(self.schedule.seed, step, _BEFORE_FIRST_SLOT))

    def _seed_forward_pass(self, step: int, slot: int) -> None:
        """Seed the RNGs for a prefetched micro-batch, differently than for loading it."""
        self.seeder.seed_data_and_state(slot_seed(self.schedule.seed, step, slot) ^ 1)

    def seed_after_micro_batches(self, step: int, passes: int = 0) -> None:
        """Seed the RNGs identically on all workers, for the code after a step's micro-batches.

        ``passes`` selects a different seed for each repeated pass over the micro-batches of the
        same step.
        """
        self.seeder.seed_data_and_state(
            slot_seed(self.schedule.seed, step, self.schedule.slots + passes)
        )


class DatasetBatches(Batches):
    """Loads the micro-batches of a map-style dataset on the training thread."""

    def __init__(
        self, dataset: Any, schedule: SampleSchedule, collate: Collate | None = None
    ) -> None:
        super().__init__(dataset, schedule, collate)
        self._fetch = Fetch(dataset, collate)

    def _load_slot(self, step: int, slot: int) -> Fetched:
        self.seeder.seed_data_and_state(slot_seed(self.schedule.seed, step, slot))
        fetched = self._fetch(self.samples(step, slot))
        self.seeder.after_load()
        return fetched


@dataclasses.dataclass(frozen=True)
class Draw:
    """The index and seed that replace a micro-batch if the script generates its own data.

    The global random number generators of torch, NumPy and `random` are also seeded for each draw.

    Attributes:
        number: Index of the draw. Each index occurs exactly once in a run.
        seed: A 63-bit seed for this draw, for example to reset a simulated environment.
    """

    number: int
    seed: int

    @property
    def generator(self) -> torch.Generator:
        """A new CPU ``torch.Generator`` that is seeded with `seed`."""
        return torch.Generator("cpu").manual_seed(self.seed)

    @property
    def rng(self) -> np.random.Generator:
        """A new NumPy generator that is seeded with `seed`."""
        return np.random.default_rng(self.seed)


class Draws(Batches):
    """Provides a `Draw` in place of each micro-batch, for scripts that have no dataset.

    Args:
        steps: Total number of steps in the run.
        slots: Number of micro-batches in each step.
        seed: The seed from which the seed of each micro-batch is derived.
    """

    def __init__(self, steps: int, slots: int, seed: int) -> None:
        schedule = IndexedSchedule(
            samples=steps * slots,
            micro_batch=1,
            slots=slots,
            epochs=1,
            seed=seed,
            order=Order.GENERATED,
        )
        super().__init__(None, schedule)

    def fingerprint(self, _seconds: float, /) -> DatasetFingerprint:
        """Return an empty fingerprint, because there is no dataset to compare."""
        return DatasetFingerprint()

    def _load_slot(self, step: int, slot: int) -> Fetched:
        seed = slot_seed(self.schedule.seed, step, slot)
        self.seeder.seed_data_and_state(seed)
        # Each draw has weight 1 unless the script passes a different weight.
        return Fetched(Draw(self.samples(step, slot)[0], seed), size=1)
