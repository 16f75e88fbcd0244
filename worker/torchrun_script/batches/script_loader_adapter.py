"""The script's loader as the ring needs it: a slot is what one process has in a step, in the order of the processes.

The script says what `sampler.epoch` is before an epoch begins, and the ring draws the order then. So that number is a
part of the state: a worker that comes in mid epoch has it before it draws.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Protocol, runtime_checkable

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from reknit.core.errors import UsageError
from reknit.worker.data.batches import Batches
from reknit.worker.data.choose_batches import batches_of
from reknit.worker.data.loader.loader_batches import LoaderBatches
from reknit.worker.process import script_misuse

from .iterations_per_step import cut

_ORDER = ("epoch", "seed", "shuffle")
"""What the order of a `DistributedSampler` depends on."""


@dataclasses.dataclass(slots=True)
class Slot:
    """What a slot holds if a step has several rounds: a batch for each."""

    batches: list[Any]


class Followed(DistributedSampler[Any]):
    """The script's sampler, in the epoch that the script says.

    Args:
        script: the one that the script has.
        whole: samples of a process come in batches of so many, and a last one that has fewer is left out; 1: none is.

    Attributes:
        follows: until then it is in epoch 0: workers compare the order of a first epoch, and a script that has found
            its own snapshot begins with a later one than the others did.
    """

    def __init__(self, script: DistributedSampler[Any], whole: int = 1) -> None:
        vars(self).update({name: value for name, value in vars(script).items() if name not in _ORDER})
        self.script, self.follows = script, False
        if self.num_samples % whole:
            self.num_samples -= self.num_samples % whole
            self.total_size, self.drop_last = self.num_samples * self.num_replicas, True

    @property
    def epoch(self) -> int:  # type: ignore[override]
        """As the script has set it."""
        return self.script.epoch if self.follows else 0

    @property
    def seed(self) -> int:  # type: ignore[override]
        """Likewise."""
        return self.script.seed

    @property
    def shuffle(self) -> bool:  # type: ignore[override]
        """Likewise."""
        return self.script.shuffle

    def set_epoch(self, epoch: int) -> None:
        """The ring counts from 0; the script may not."""


class SamplerEpoch:
    """A part of the state: the epoch that the script has given its sampler, and the seed if that is another by now."""

    def __init__(self, steps: Steps) -> None:
        self._sampler = steps.sampler
        self._followed: Any = steps.loader.sampler if isinstance(steps, StepsLoader) else None
        self._names = _ORDER[1:] if isinstance(self._followed, Followed) else ()
        self._first = self._order()

    def _order(self) -> dict[str, int]:
        return {name: int(getattr(self._sampler, name) or 0) for name in self._names}

    def follow(self, sampler: DistributedSampler[Any]) -> None:
        """The script's sampler is this one from now on."""
        if self._names:
            self._sampler = self._followed.script = sampler

    def state_dict(self) -> dict[str, int]:
        """As it is now."""
        now = self._order()
        return {"epoch": getattr(self._sampler, "epoch", 0)} | ({} if now == self._first else now)

    def load_state_dict(self, state: dict[str, int]) -> None:
        """As it is elsewhere."""
        if callable(getattr(self._sampler, "set_epoch", None)):
            self._sampler.set_epoch(state["epoch"])
        for name in state.keys() & self._names:
            setattr(self._sampler, name, state[name])


@dataclasses.dataclass(frozen=True, slots=True)
class StepsLoader:
    """A loader whose batches are slots."""

    loader: DataLoader[Any]  # its batches are slots
    batch: int  # samples a round
    sampler: Any  # the script's, which is told the epoch
    place: Callable[[Any], Any] = lambda batch: batch  # brings a batch to where the script expects it

    def batches(self, *, size: int, epochs: int) -> Batches:
        """What the ring goes through, in a step of so many slots."""
        batches = batches_of(self.loader, micro_batch=None, slots=size, epochs=epochs, seed=0, collate=None)
        if isinstance(self.loader.sampler, Followed):
            self.loader.sampler.follows = True
        if isinstance(batches, LoaderBatches) and batches.order is not None and _has_ranks(self.sampler):
            batches.order.follows, batches.order.refitted = True, functools.partial(_say_refitted, batches.order.count)
            batches.order.forget()
        return batches


class Steps(Protocol):
    """What `of_steps` returns; see `StepsLoader`."""

    @property
    def batch(self) -> int:
        """Samples a round."""

    @property
    def sampler(self) -> Any:
        """What is told the epoch."""

    @property
    def place(self) -> Callable[[Any], Any]:
        """Bring a batch to where the script expects it."""

    def batches(self, *, size: int, epochs: int) -> Batches:
        """What the ring goes through, in a step of so many slots."""


@runtime_checkable
class HasSteps(Protocol):
    """A framework's loader, or the script's own, which knows what each process has in a step."""

    def steps_of(self, rounds: int) -> Steps:
        """Return what `of_steps` does."""


def of_steps(loader: Any, *, size: int, rounds: int) -> Steps:
    """Make a loader whose batches are slots.

    Args:
        loader: the script's, over the training set.
        size: processes, V.
        rounds: batches that each has in a step.

    Raises:
        UsageError: the loader's batches are not those of one of V processes.
    """
    if isinstance(loader, HasSteps):
        return loader.steps_of(rounds)
    if isinstance(loader.dataset, IterableDataset):
        raise UsageError(
            f"{type(loader.dataset).__name__} is an IterableDataset: it alone knows how its samples are shared by the "
            "processes",
            hint="write the loop with the ring's steps, which take streams (docs/script.md), or start the script with "
            "`reknit run --restart`",
        )
    sampler, batch, drop_last, inner = loader.sampler, loader.batch_size, loader.drop_last, loader.batch_sampler
    if batch is None and type(inner) is BatchSampler:
        sampler, batch, drop_last = inner.sampler, inner.batch_size, inner.drop_last
    shared: Any = next((one for one in (sampler, inner, getattr(inner, "sampler", None)) if _has_ranks(one)), None)
    if shared is None:
        raise UsageError(
            f"the loader over the training set has a {type(sampler).__name__}, no DistributedSampler: under torchrun "
            "each process would go through the whole dataset",
            hint="give it sampler=DistributedSampler(dataset)",
        )
    if shared.num_replicas != size:
        raise UsageError(
            f"the {type(shared).__name__} is made for {shared.num_replicas} processes, and the run has {size}",
            hint="leave num_replicas out, or take it from dist.get_world_size()",
        )
    if not is_torchs(sampler) or batch is None:
        if rounds > 1:
            raise UsageError(
                f"several batches a step from a {type(shared).__name__}",
                hint="take a DistributedSampler, or larger batches",
            )
        return StepsLoader(loader, batch or 1, shared)
    processes: Any = {"prefetch_factor": loader.prefetch_factor, "persistent_workers": loader.persistent_workers}
    slots = DataLoader(
        loader.dataset,
        batch_size=batch * rounds,
        sampler=Followed(sampler, whole=batch if drop_last else 1),
        num_workers=loader.num_workers,
        collate_fn=loader.collate_fn if rounds == 1 else Several(loader.collate_fn, batch, rounds),
        pin_memory=loader.pin_memory and rounds == 1,
        timeout=loader.timeout,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        generator=loader.generator,
        **(processes if loader.num_workers else {}),
    )
    return StepsLoader(slots, batch, sampler)


def is_torchs(sampler: Any) -> bool:
    """True for a `DistributedSampler`, and for a subclass that gives what that gives."""
    kind: Any = type(sampler)
    same = ("__iter__", "__len__", "set_epoch")
    return isinstance(sampler, DistributedSampler) and all(
        getattr(kind, name) is getattr(DistributedSampler, name) for name in same
    )


def _say_refitted(first: int, now: int) -> None:
    script_misuse.tell(
        "refitted",
        f"the sampler gives {now} batches in this epoch, and gave {first} in the first. Each epoch has as many steps "
        "here, so batches are joined or halved: all samples are used, in other steps than under torchrun",
    )


def _has_ranks(sampler: Any) -> bool:
    return all(isinstance(getattr(sampler, name, None), int) for name in ("num_replicas", "rank"))


class Several:
    """Collates the samples of a slot into the batches of its rounds; also in a loader's process."""

    def __init__(self, collate: Callable[[list[Any]], Any], batch: int, rounds: int) -> None:
        self._collate, self._batch, self._rounds = collate, batch, rounds

    def __call__(self, items: list[Any]) -> Slot:
        """See `DataLoader`'s collate_fn."""
        return Slot([self._collate(items[first:end]) for first, end in cut(len(items), self._batch, self._rounds)])
