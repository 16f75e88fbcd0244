"""Micro-batches: samples fetched and collated, under random numbers of their own."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import torch
from torch.utils.data import default_collate

from reknit.events import Content
from reknit.runtime.errors import UnsupportedInRingMode, UsageError
from reknit.sampling.drawn_order import Drawn
from reknit.sampling.sample_order import SampleSchedule, slot_seed
from reknit.sampling.stream_position import LaneNote

from . import dataset_fingerprint
from .random_generators import ReachableGenerators, seed_all, seed_each

Collate = Callable[[list[Any]], Any]


def length_of(dataset: Any, call: str = "ring.steps") -> int:
    """Length of a map-style dataset, which was given to `call`."""
    if not hasattr(dataset, "__getitem__") or not hasattr(dataset, "__len__"):
        raise UnsupportedInRingMode(
            f"{type(dataset).__name__} cannot be split by sample: it lacks __len__ or __getitem__",
            hint=f"give {call} a map-style dataset; an iterable has no order that all workers could know",
        )
    samples = len(dataset)
    if samples < 1:
        raise UsageError(f"the dataset given to {call} is empty", hint="check its path and filters")
    return samples


class Fetched(msgspec.Struct, frozen=True):
    """A batch."""

    batch: Any
    size: int  # samples in it: those asked for, unless some were left out
    doubt: str = ""  # what to say of that number if the script counts on it; empty: it is certain
    about: Any = None  # what else is known of it


class Fetch:
    """Sample ids to a batch, by `__getitems__(list of ids)` where the dataset has it; torch collates by default."""

    def __init__(self, dataset: Any, collate: Collate | None = None) -> None:
        self._own = collate is not None
        self._dataset = dataset
        self._collate = collate or default_collate
        self._many: Callable[[Sequence[int]], list[Any]] | None = getattr(dataset, "__getitems__", None)

    def __call__(self, ids: Sequence[int]) -> Fetched:
        """Return the batch of these samples."""
        return self.collated(self._many(list(ids)) if self._many is not None else [self._dataset[i] for i in ids])

    def collated(self, items: list[Any]) -> Fetched:
        """Return the batch that these samples make."""
        if not self._own:
            return Fetched(self._collate(items) if items else None, len(items))
        missing = sum(item is None for item in items)
        try:
            batch = self._collate(items)
        except Exception:
            if missing < len(items):
                raise
            batch = None  # nothing was there to collate
        size = size_of(batch, items)
        if batch is None and not missing:
            size = len(items)  # the script has its data from elsewhere
        doubt = "" if size == len(items) else _doubt(size, len(items), missing)
        return Fetched(batch, len(items) if size is None else size, doubt)


def _doubt(size: int | None, samples: int, missing: int) -> str:
    if size is not None:
        return (
            f"a batch holds {size} samples where {samples} were asked for, and counts by what it holds: if its loss is "
            "a mean over something else (tokens, say), write step.backward(loss, weight=number of them)"
        )
    if missing:
        return (
            f"the dataset gave None for {missing} of {samples} samples, and the batch does not tell how many it holds: "
            "it counts by all; write step.backward(loss, weight=number of samples in the batch)"
        )
    return ""


class Batches:
    """Micro-batches of a course over a dataset."""

    def __init__(self, dataset: Any, course: SampleSchedule, collate: Collate | None = None) -> None:
        self.course = course
        self.dataset = dataset
        self._last: tuple[int, int, tuple[int, ...]] = (-1, -1, ())
        self._fetch = Fetch(dataset, collate)
        self._own = ReachableGenerators(dataset=dataset, collate=collate)
        self._got = Fetched(None, 0)
        self._fetched = False
        self.declared_generators: list[tuple[str, Any]] = []  # See `random_generators.declared`.
        # slots of a step that this worker will have, as far as is known
        self.owned: Callable[[int], Sequence[int]] = lambda _step: ()
        self.first_order = 0  # digest of the first epoch's order, if a sampler draws it

    def close(self) -> None:
        """Nothing is fetched any more."""

    def content(self, seconds: float, /) -> Content:
        """What the dataset holds, as far as can be seen in so many seconds."""
        return dataset_fingerprint.take(self.dataset, self.course.samples, self.seed, seconds=seconds)

    def epoch_of(self, step: int) -> int:
        """Epoch of a step."""
        return self.course.epoch_of(step)

    def ends_epoch(self, step: int) -> bool:
        """True for the last step of an epoch."""
        return (step + 1) % self.course.steps_an_epoch == 0

    def over(self) -> bool:
        """True if the data have come to their end, where nobody knew before when that would be."""
        return False

    def applied(self, step: int, notes: Sequence[tuple[int, LaneNote]]) -> None:
        """A step is complete, whose slots have told this of a stream."""

    def note(self, _step: int, _slot: int, /) -> LaneNote | None:
        """What a slot has to say of a stream."""
        return None

    def auditable(self, _step: int, /) -> bool:
        """True if another worker's slot can be had without great effort."""
        return True

    def far(self, _step: int, _slot: int, /) -> bool:
        """True if a slot can be had only by reading a long way."""
        return False

    def export(self) -> Any:
        """Where the run stands in its data, if the number of its steps does not tell; plain."""
        return None

    def restore(self, position: Any, step: int) -> None:
        """Take over what `export` gave before a step; None: nobody did."""

    def count(self, step: int) -> int:
        """Samples of a step."""
        first, end = self.course.span(step)
        return end - first

    def drawn(self, _step: int, /) -> Drawn | None:
        """The order of the step's epoch, if a sampler draws it and has done so (any thread)."""
        return None

    def order_of(self, step: int) -> tuple[int, int] | None:
        """Epoch of the step, and the digest of its order, likewise."""
        drawn = self.drawn(step)
        return None if drawn is None else (self.course.epoch_of(step), drawn.digest)

    @property
    def size(self) -> int:
        """Samples in the batch that was fetched last."""
        return self._got.size

    @property
    def doubt(self) -> str:
        """What to say if the script counts on that number."""
        return self._got.doubt

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Ids of a slot's samples, to name them by (any thread)."""
        last = self._last
        if last[:2] != (step, slot):
            last = self._last = (step, slot, tuple(self.course.slot_samples(step, slot).tolist()))
        return last[2]

    def fetch(self, step: int, slot: int) -> Any:
        """Seed for the slot and return its batch; the random numbers go on from there in the forward pass."""
        self.seed_all(slot_seed(self.course.seed, step, slot))
        self._got = self._fetch(self.samples(step, slot))
        if not self._fetched:
            self._fetched = True
            self._own.refresh()
        return self._got.batch

    def seed(self, seed: int) -> None:
        """Seed the global generators, and those that the dataset or the collate function keeps for itself."""
        seed_all(seed)
        self._own.seed(seed)

    def begin(self, step: int) -> None:
        """Seed for what the script does before the micro-batches of a step: also on a worker that begins with it."""
        self.seed_all(slot_seed(self.course.seed, step, -1))

    def settle(self, step: int, passes: int = 0) -> None:
        """Seed for what the script does after the last micro-batch (of a further pass): equal on all workers."""
        self.seed_all(slot_seed(self.course.seed, step, self.course.slots + passes))

    def generators(self) -> list[Any]:
        """Return the generators, other than the global ones, that `seed_all` seeds."""
        return [*self._own.generators, *(generator for _, generator in self.declared_generators)]

    def seed_all(self, seed: int) -> None:
        """Like `seed`, but also seed the generators that the script has declared."""
        self.seed(seed)
        if self.declared_generators:
            seed_each(self.declared_generators, seed)


def size_of(batch: Any, items: Sequence[Any]) -> int | None:
    """Return how many samples are in a batch that was made of `items`, None if it does not tell.

    The parts of a batch (the items of a tuple, list or dict) have a length each. If one of them has that of all
    samples, nothing was left out; if all have the same other one, the batch holds so many.
    """
    if batch is None:
        return 0
    if isinstance(batch, (tuple, list)):
        known = {id(item) for item in items}
        if all(id(part) in known for part in batch):
            return len(batch)  # the samples as they are
        parts = list(batch)
    else:
        parts = _parts(batch)
    shapes = {shape for item in items for shape in _shapes(item)}
    lengths = {length for part in parts if (length := _length(part, len(items), shapes)) is not None}
    if len(items) in lengths:
        return len(items)
    return lengths.pop() if len(lengths) == 1 else None


def _parts(batch: Any) -> list[Any]:
    if isinstance(batch, Mapping):
        return list(batch.values())
    if hasattr(batch, "shape"):
        return [batch]
    return list(getattr(batch, "__dict__", {}).values())  # a class of the script's own


def _length(part: Any, samples: int, shapes: set[tuple[int, ...]]) -> int | None:
    shape = getattr(part, "shape", None)
    if shape is None:
        return len(part) if hasattr(part, "__len__") and not isinstance(part, (str, bytes, Mapping)) else None
    if len(shape) > 1 and shape[1] == samples and tuple(shape[1:]) not in shapes:
        return samples  # time comes first, the samples second
    return int(shape[0]) if len(shape) else None


def _shapes(item: Any) -> list[tuple[int, ...]]:
    parts = item.values() if isinstance(item, Mapping) else item if isinstance(item, (tuple, list)) else (item,)
    return [tuple(part.shape) for part in parts if hasattr(part, "shape")]


@dataclasses.dataclass(frozen=True)
class Draw:
    """What a script gets in place of a micro-batch.

    The global generators of torch, numpy and `random` are seeded for it as well.

    Attributes:
        number: of the draw, counted over the whole run: each is there once.
        seed: its own, 63 bits: for an environment, say.
    """

    number: int
    seed: int

    @property
    def generator(self) -> torch.Generator:
        """A new generator of torch's with this seed, on the CPU."""
        return torch.Generator("cpu").manual_seed(self.seed)

    @property
    def rng(self) -> np.random.Generator:
        """A new generator of numpy's with this seed."""
        return np.random.default_rng(self.seed)


class Draws(Batches):
    """A draw for each slot.

    Args:
        steps: of the whole run.
        slots: draws in each.
        seed: root of their seeds.
    """

    def __init__(self, steps: int, slots: int, seed: int) -> None:
        super().__init__(None, SampleSchedule(steps * slots, 1, slots, 1, seed, order="draws"))
        self._got = Fetched(None, 1)  # each draw counts as one, unless the script says another weight

    def content(self, _seconds: float, /) -> Content:
        """There is nothing to compare."""
        return Content()

    def fetch(self, step: int, slot: int) -> Draw:
        """Seed for the slot and return its draw."""
        seed = slot_seed(self.course.seed, step, slot)
        self.seed_all(seed)
        return Draw(self.samples(step, slot)[0], seed)
