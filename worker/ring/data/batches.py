"""Fetches and collates micro-batches, seeding the random number generators separately for each one."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import torch
from torch.utils.data import default_collate

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.events import Content
from reknit.job.sampling.drawn_order import EpochOrder
from reknit.job.sampling.sample_order import SampleSchedule, slot_seed
from reknit.job.sampling.stream_position import LaneNote
from reknit.worker.process.global_generators import seed_all

from . import dataset_fingerprint
from .random_generators import ReachableGenerators, seed_each

Collate = Callable[[list[Any]], Any]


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
    samples = len(dataset)
    if samples < 1:
        raise UsageError(
            f"the dataset passed to {call} is empty", hint="check its path and filters"
        )
    return samples


class Fetched(msgspec.Struct, frozen=True):
    """A collated micro-batch and its size."""

    batch: Any
    # Number of samples in the batch. It is less than requested if the collate function dropped
    # some.
    size: int
    # Warning to print if the loss is weighted by `size`; empty if the size is certain.
    size_warning: str = ""
    about: Any = None  # Additional information from the source, such as a position in a stream.


class Fetch:
    """Loads and collates samples by index, using the dataset's ``__getitems__`` if it has one."""

    def __init__(self, dataset: Any, collate: Collate | None = None) -> None:
        self._own = collate is not None
        self._dataset = dataset
        self._collate = collate or default_collate
        self._many: Callable[[Sequence[int]], list[Any]] | None = getattr(
            dataset, "__getitems__", None
        )

    def __call__(self, ids: Sequence[int]) -> Fetched:
        """Load the dataset samples with the given indices and collate them into a micro-batch."""
        return self.collated(
            self._many(list(ids)) if self._many is not None else [self._dataset[i] for i in ids]
        )

    def collated(self, items: list[Any]) -> Fetched:
        """Collate loaded samples, and determine how many of them the batch contains."""
        if not self._own:
            return Fetched(self._collate(items) if items else None, len(items))
        missing = sum(item is None for item in items)
        try:
            batch = self._collate(items)
        except Exception:
            if missing < len(items):
                raise
            batch = None  # All samples were None, so there was nothing to collate.
        size = size_of(batch, items)
        if batch is None and not missing:
            # The collate function returns nothing; the script gets its data elsewhere.
            size = len(items)
        size_warning = "" if size == len(items) else _size_warning(size, len(items), missing)
        return Fetched(batch, len(items) if size is None else size, size_warning)


def _size_warning(size: int | None, samples: int, missing: int) -> str:
    if size is not None:
        return (
            f"a batch contains {size} samples although {samples} were requested, and is weighted "
            "by the number it contains. If the loss is a mean over something else, such as "
            "tokens, pass their count: step.backward(loss, weight=count)"
        )
    if missing:
        return (
            f"the dataset returned None for {missing} of {samples} samples, and the size of the "
            "batch cannot be determined, so it is weighted as a full batch. Pass its size: "
            "step.backward(loss, weight=size)"
        )
    return ""


def _no_slots(_step: int) -> Sequence[int]:
    # A lambda could not be pickled for loader processes that are not started with `fork`.
    return ()


class Batches:
    """Provides the micro-batches of a map-style dataset according to a sample schedule.

    This is also the base class for the other sources of micro-batches: data loaders, iterable
    datasets, and scripts that generate their own data.
    """

    def __init__(
        self, dataset: Any, schedule: SampleSchedule, collate: Collate | None = None
    ) -> None:
        self.schedule = schedule
        self.dataset = dataset
        self._last: tuple[int, int, tuple[int, ...]] = (-1, -1, ())
        self._fetch = Fetch(dataset, collate)
        self._own = ReachableGenerators(dataset=dataset, collate=collate)
        self._last_fetch = Fetched(None, 0)
        self._fetched = False
        # See `random_generators.find_declared`.
        self.declared_generators: list[tuple[str, Any]] = []
        # Returns the slots that this worker is expected to compute in a step. It is used for
        # prefetching.
        self.owned: Callable[[int], Sequence[int]] = _no_slots
        # Digest of the first epoch's sample order, if a sampler determines that order.
        self.first_order = 0

    def close(self) -> None:
        """Release the resources that are used to load micro-batches, such as data loader processes."""

    def content(self, seconds: float, /) -> Content:
        """Return a fingerprint of the dataset's content, spending at most about ``seconds`` of CPU time on it."""
        return dataset_fingerprint.compute(
            self.dataset, self.schedule.samples, self.seed, seconds=seconds
        )

    def epoch_of(self, step: int) -> int:
        """Return the epoch that contains ``step``."""
        return self.schedule.epoch_of(step)

    def ends_epoch(self, step: int) -> bool:
        """Return whether ``step`` is the last step of an epoch."""
        return (step + 1) % self.schedule.steps_per_epoch == 0

    def is_exhausted(self) -> bool:
        """Return whether a data source of unknown length is exhausted."""
        return False

    def applied(self, step: int, notes: Sequence[tuple[int, LaneNote]]) -> None:
        """Advance the position in an iterable dataset after a step is committed.

        Does nothing for other datasets.
        """

    def note(self, _step: int, _slot: int, /) -> LaneNote | None:
        """Return the position in an iterable dataset after a micro-batch, or None for other kinds of dataset."""
        return None

    def auditable(self, _step: int, /) -> bool:
        """Return whether another worker's micro-batch in this step can be loaded cheaply to verify its gradients."""
        return True

    def needs_long_seek(self, _step: int, _slot: int, /) -> bool:
        """Return whether loading a micro-batch requires skipping over a large part of an iterable dataset."""
        return False

    def export(self) -> Any:
        """Return the current position in the dataset for saving, or None if the step number alone determines it."""
        return None

    def restore(self, position: Any, step: int) -> None:
        """Restore the dataset position that `export` saved before ``step``.

        ``position`` is None if none was saved.
        """

    def count(self, step: int) -> int:
        """Return the number of samples in the global batch of ``step``."""
        first, end = self.schedule.span(step)
        return end - first

    def drawn(self, _step: int, /) -> EpochOrder | None:
        """Return the sample order of the step's epoch, if a sampler has already produced it.

        Thread-safe.
        """
        return None

    def order_of(self, step: int) -> tuple[int, int] | None:
        """Return the step's epoch and the digest of its sample order, if a sampler has produced it.

        Thread-safe.
        """
        drawn = self.drawn(step)
        return None if drawn is None else (self.schedule.epoch_of(step), drawn.digest)

    @property
    def size(self) -> int:
        """The number of samples in the most recently fetched batch."""
        return self._last_fetch.size

    @property
    def size_warning(self) -> str:
        """The warning to print if the loss is weighted by an uncertain batch size, or an empty string."""
        return self._last_fetch.size_warning

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return the dataset indices of the samples in micro-batch ``slot`` of ``step``.

        Thread-safe.
        """
        last = self._last
        if last[:2] != (step, slot):
            last = self._last = (step, slot, tuple(self.schedule.slot_samples(step, slot).tolist()))
        return last[2]

    def fetch(self, step: int, slot: int) -> Any:
        """Seed the random number generators for micro-batch ``slot`` of ``step``, and load that micro-batch.

        The forward pass continues from the resulting RNG state.
        """
        self.seed_all(slot_seed(self.schedule.seed, step, slot))
        self._last_fetch = self._fetch(self.samples(step, slot))
        if not self._fetched:
            self._fetched = True
            self._own.refresh()
        return self._last_fetch.batch

    def seed(self, seed: int) -> None:
        """Seed the global random number generators and those of the dataset and the collate function."""
        seed_all(seed)
        self._own.seed(seed)

    def begin(self, step: int) -> None:
        """Seed the random number generators for the code that runs before the first micro-batch of ``step``."""
        self.seed_all(slot_seed(self.schedule.seed, step, -1))

    def seed_after_micro_batches(self, step: int, passes: int = 0) -> None:
        """Seed the random number generators identically on all workers, for the code after a step's micro-batches.

        ``passes`` selects a different seed for each repeated pass over the micro-batches of the
        same step.
        """
        self.seed_all(slot_seed(self.schedule.seed, step, self.schedule.slots + passes))

    def generators(self) -> list[Any]:
        """Return the random number generators that `seed_all` seeds in addition to the global ones."""
        return [*self._own.generators, *(generator for _, generator in self.declared_generators)]

    def seed_all(self, seed: int) -> None:
        """Seed the global random number generators, those of the dataset, and those in the ``State``."""
        self.seed(seed)
        if self.declared_generators:
            seed_each(self.declared_generators, seed)


def size_of(batch: Any, items: Sequence[Any]) -> int | None:
    """Return the number of samples in a batch that was collated from ``items``, or None if it is ambiguous.

    The function compares the lengths of the batch's fields. If any field has one entry for each
    item, no sample was dropped. Otherwise, if all fields have the same length, that length is the
    size.
    """
    if batch is None:
        return 0
    if isinstance(batch, (tuple, list)):
        known = {id(item) for item in items}
        if all(id(part) in known for part in batch):
            return len(batch)  # The batch is a list of the unchanged samples.
        parts = list(batch)
    else:
        parts = _parts(batch)
    shapes = {shape for item in items for shape in _shapes(item)}
    lengths = {
        length for part in parts if (length := _length(part, len(items), shapes)) is not None
    }
    if len(items) in lengths:
        return len(items)
    return lengths.pop() if len(lengths) == 1 else None


def _parts(batch: Any) -> list[Any]:
    if isinstance(batch, Mapping):
        return list(batch.values())
    if hasattr(batch, "shape"):
        return [batch]
    # The batch is an instance of a user-defined class.
    return list(getattr(batch, "__dict__", {}).values())


def _length(part: Any, samples: int, shapes: set[tuple[int, ...]]) -> int | None:
    shape = getattr(part, "shape", None)
    if shape is None:
        return (
            len(part)
            if hasattr(part, "__len__") and not isinstance(part, (str, bytes, Mapping))
            else None
        )
    if len(shape) > 1 and shape[1] == samples and tuple(shape[1:]) not in shapes:
        return samples  # The layout is (time, batch, ...).
    return int(shape[0]) if len(shape) else None


def _shapes(item: Any) -> list[tuple[int, ...]]:
    parts = (
        item.values()
        if isinstance(item, Mapping)
        else item
        if isinstance(item, (tuple, list))
        else (item,)
    )
    return [tuple(part.shape) for part in parts if hasattr(part, "shape")]


@dataclasses.dataclass(frozen=True)
class Draw:
    """The index and seed that a script receives instead of a micro-batch when it generates its own data.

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
    """Provides a `Draw` (an index and a seed) in place of each micro-batch, for scripts that have no dataset.

    Args:
        steps: Total number of steps in the run.
        slots: Number of micro-batches in each step.
        seed: The seed from which the seed of each micro-batch is derived.
    """

    def __init__(self, steps: int, slots: int, seed: int) -> None:
        super().__init__(None, SampleSchedule(steps * slots, 1, slots, 1, seed, order="draws"))
        # Each draw has weight 1 unless the script passes a different weight.
        self._last_fetch = Fetched(None, 1)

    def content(self, _seconds: float, /) -> Content:
        """Return an empty fingerprint, because there is no dataset to compare."""
        return Content()

    def fetch(self, step: int, slot: int) -> Draw:
        """Seed the random number generators for a micro-batch, and return its index and seed as a `Draw`."""
        seed = slot_seed(self.schedule.seed, step, slot)
        self.seed_all(seed)
        return Draw(self.samples(step, slot)[0], seed)
