"""Fetches and collates micro-batches, and seeds the random number generators for each.

Each part of a step has the seed ``slot_seed(seed, step, index)``:

    Part of the step                 Index
    before the first micro-batch     -1
    loading a micro-batch            its slot
    after the last micro-batch       the number of slots, plus one for each repeated pass

The global generators of torch, NumPy and ``random`` are always seeded. Any other generator is
seeded only if the dataset, the sampler or the collate function refers to it, if it is an attribute
of a tracked module, or if it is an item of the ``State``. Redundant computation detects a generator
that affects the gradients and is not seeded.
"""

from __future__ import annotations

import ctypes
import dataclasses
import random
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, TypeVar

import numpy as np
import torch
import xxhash
from torch.utils.data import default_collate

from reknit.events import DatasetFingerprint
from reknit.events.common import Order
from reknit.job.sampling.dataset_content import CHECKSUM_SAMPLE_COUNTS, INDIVIDUAL_DIGESTS, combine
from reknit.job.sampling.sample_order import IndexedSchedule, SampleSchedule, slot_seed
from reknit.job.sampling.stream_position import LaneNote
from reknit.worker.device.generators import seed_all
from reknit.worker.process.fields import slots_of
from reknit.worker.process.object_walker import reachable
from reknit.worker.state.tensors import content_digest

if TYPE_CHECKING:
    from reknit.worker.ring.tracked import Tracked

T = TypeVar("T")
Collate = Callable[[list[Any]], Any]
SEED_MASK = (1 << 63) - 1
CPU_BUDGET = 0.5
"""CPU seconds for the dataset's fingerprint. A single slow sample can exceed them."""
RESTART_CPU_BUDGET = 0.25
"""The same for a restarted worker, whose node's data was already checked."""
_WALL_TIME_FACTOR = 4.0  # Limits the fingerprint's wall time, relative to its CPU budget.
_SAMPLES_PER_SEED = 64  # In a fingerprint, because seeding takes longer than fetching.
_GENERATOR_DEPTH = 4
_GENERATOR_KINDS = {
    np.random.Generator: "numpy.random.Generator",
    np.random.RandomState: "numpy.random.RandomState",
    random.Random: "random.Random",
    torch.Generator: "torch.Generator",
}


class Fetched(NamedTuple):
    """A collated micro-batch. It is a tuple so that ``pin_memory`` looks inside."""

    batch: Any
    size: int  # It excludes the samples that the collate function has dropped.
    samples: tuple[int, ...] = ()
    size_warning: str | None = None  # To be printed if the loss is weighted by `size`.
    note: LaneNote | None = None  # What the peers must learn about a stream.


class EpochOrder(NamedTuple):
    """The micro-batches that a script's sampler has drawn for one epoch."""

    batches: Sequence[Any]
    digest: int  # Never 0, which stands for a missing digest.
    samples: int  # Including repeats.
    distinct: int  # -1 if the samples cannot be compared.


class Batches:
    """The micro-batches of a map-style dataset, and the base class of the other sources.

    If a worker dies while it computes slot 3 of step 10, another worker's ``fetch(10, 3)`` gives
    the same samples, augmentations and dropout masks. In each step, the training thread calls
    `start`, `fetch` for each of its slots, `advance_after_commit` and `seed_after_micro_batches`.

    Attributes:
        first_order_digest: Identifies the first epoch's order, unless the schedule determines it.
        expected_slots: Predicts this worker's slots in a step, for prefetching.
        has_progressed: A flag that a stream or a Trainer's sampler sets, also in a loader process.
    """

    first_order_digest = 0

    def __init__(
        self, dataset: Any, schedule: SampleSchedule, collate: Collate | None = None
    ) -> None:
        self.schedule = schedule
        self.expected_slots: Callable[[int], Iterable[int]] = lambda _step: ()
        self.has_progressed: Any = ctypes.c_bool()
        self._dataset = dataset
        self._collate = collate
        self._seeder = Seeder(dataset=dataset, collate=collate)

    def declare_generators(self, tracked: Tracked) -> None:
        """Also seed the generators of the ``State``, except those that its objects save."""
        saved = find_generators(tracked.non_modules)
        attributes = {
            f"{name}.{attribute}": value
            for name, module in tracked.submodules().items()
            for attribute, value in vars(module).items()
            if _generator_kind(value) and value not in saved
        }
        for name, generator in {**attributes, **tracked.generators}.items():
            # The seeds depend on this key, so it must not change.
            self._seeder.declared[f"script's {name} ({_generator_kind(generator)})"] = generator

    def prepare(self, _step: int, _restart: Callable[[str], NoReturn], /) -> Generator[None]:
        """Before a join, draw the epochs on which a step's order depends, and yield after each.

        The worker must restart, for the given reason, if these draws later turn out to be wrong.
        """
        yield from ()

    def start(self, step: int) -> None:
        """Seed the generators for the code before the first micro-batch."""
        self._seeder.seed(slot_seed(self.schedule.seed, step, -1))

    def fetch(self, step: int, slot: int) -> Fetched:
        """Load a micro-batch, and leave the generators as its forward pass must find them."""
        seed = slot_seed(self.schedule.seed, step, slot)
        samples = self.samples(step, slot)
        if self._dataset is None:
            self._seeder.seed(seed)
            return Fetched(Draw(samples[0], seed), 1, samples)
        return self._seeder.load(seed, lambda: load_samples(self._dataset, samples, self._collate))

    def forget(self, slot: int) -> None:
        """Let the next `fetch` load a slot again, if this source keeps the step's micro-batches."""

    def used_slots(self, step: int) -> int:
        """Return the number of micro-batches in a step."""
        return self.schedule.used_slots(step)

    def seed_after_micro_batches(self, step: int, passes: int = 0) -> None:
        """Seed the generators identically on all workers, for the rest of the step."""
        self._seeder.seed(slot_seed(self.schedule.seed, step, self.schedule.slots + passes))

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return the dataset indices of a micro-batch."""
        assert isinstance(self.schedule, IndexedSchedule)
        return tuple(self.schedule.slot_samples(step, slot).tolist())

    def count(self, step: int) -> int:
        """Return the number of samples in the step that was committed last."""
        return self.schedule.sample_count(step)

    def epoch_of(self, step: int) -> int:
        """Return the epoch of the current or the previous step."""
        return self.schedule.epoch_of(step)

    def ends_epoch(self, step: int) -> bool:
        """Return whether a step is its epoch's last. A stream knows this only after the commit."""
        return self.epoch_of(step + 1) > self.epoch_of(step)

    def epoch_order(self, _step: int, /) -> EpochOrder | None:
        """Return the order of the step's epoch, if a custom sampler draws it."""
        return None

    def order_digest(self, step: int, /) -> int:
        """Return what the workers compare to confirm their order of the samples, or else 0."""
        order = self.epoch_order(step)
        return 0 if order is None else order.digest

    @property
    def indexed_dataset(self) -> Any:
        """The map-style dataset, or None for a stream."""
        return None if self.schedule.order == Order.STREAM else self._dataset

    def fingerprint(self, seconds: float, /) -> DatasetFingerprint:
        """Hash samples in a fixed order for ``seconds`` of CPU time, to compare the workers' data.

        The result is empty if a sample cannot be hashed, or if the first one is not deterministic.
        Redundant computation reports the latter in the first steps.
        """
        if self._dataset is None:
            return DatasetFingerprint()

        def digest_of(index: int, *, reseed: bool) -> int:
            if reseed:
                self._seeder.seed(slot_seed(0, index, 0), with_declared=False)
            try:
                return content_digest.digest(self._dataset[index])
            except Exception as error:  # noqa: BLE001
                # A bad sample fails on every worker, and the step that uses it reports the error.
                return content_digest.digest(type(error).__name__)

        cpu_start, wall_start = time.thread_time(), time.monotonic()
        length = self.schedule.samples
        order = IndexedSchedule(length, _SAMPLES_PER_SEED, slots=1, epochs=1, seed=0)
        indices = (i for step in range(order.steps) for i in order.slot_samples(step, 0).tolist())
        digests = []
        sums = {}
        for position, index in enumerate(indices):
            # Earlier samples must not affect a digest that is reported individually.
            reseed = position < INDIVIDUAL_DIGESTS or position % _SAMPLES_PER_SEED == 0
            digest = digest_of(index, reseed=reseed)
            if not digest or (position == 0 and digest_of(index, reseed=True) != digest):
                return DatasetFingerprint()
            digests.append((index, digest))
            # Workers hash different numbers of samples, but can compare the sums at fixed counts.
            goal = count = len(digests)
            if count in (*CHECKSUM_SAMPLE_COUNTS, length):
                sums[str(count)] = combine(digests, length)
                goal = min([length, *(each for each in CHECKSUM_SAMPLE_COUNTS if each > count)])
            # Samples are useless if the next of these counts is out of reach.
            waited = (time.monotonic() - wall_start) / _WALL_TIME_FACTOR
            if max(time.thread_time() - cpu_start, waited) * goal / count > seconds:
                break
        samples = {str(index): digest for index, digest in digests[:INDIVIDUAL_DIGESTS]}
        return DatasetFingerprint(samples=samples, sums=sums)

    def close(self) -> None:
        """Stop the loader processes, if any."""

    # Only a stream has a position that does not follow from the step.

    can_seek = True  # Whether a micro-batch can be loaded without reading all earlier ones.

    def advance_after_commit(self, step: int, notes: Sequence[tuple[int, LaneNote]]) -> None:
        """Advance the position, given the notes of a committed step's slots."""

    def is_exhausted(self) -> bool:
        """Return whether the last epoch of unknown length has ended."""
        return False

    def auditable(self, _step: int, /) -> bool:
        """Return whether a peer's micro-batch can be loaded cheaply to verify it."""
        return True

    def can_reload(self) -> bool:
        """Return whether a further `fetch` loads a micro-batch again, with new random effects."""
        return True

    def poll_progress(self) -> bool:
        """Return whether any process has read a sample since the last call, on any thread."""
        has_progressed = bool(self.has_progressed.value)
        if has_progressed:
            self.has_progressed.value = False
        return has_progressed

    def export(self) -> Any:
        """Return the position as plain values, or None if the step determines it."""

    def restore(self, position: Any, step: int) -> None:
        """Restore the position that was exported before ``step``, which is None if unknown."""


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


# ----------------------------------------------------------------------------------------- Seeding


class Seeder:
    """Seeds the global generators, those that ``roots`` refer to, and the `declared` ones.

    Attributes:
        watch_roots: Given the roots, returns a function that undoes what a repeated call in `load`
            would count twice.
    """

    def __init__(self, **roots: Any) -> None:
        self.declared: dict[str, Any] = {}
        self.watch_roots: Callable[[Mapping[str, Any]], Callable[[], None]] | None = None
        self._roots = roots
        self._reachable: list[Any] | None = None
        self.has_loaded = False

    def seed(self, seed: int, *, with_declared: bool = True) -> None:
        """Give each generator a seed that is derived from ``seed``."""
        seed_all(seed)
        for own_seed, generator in enumerate(self.generators(), seed):
            seed_generator(generator, own_seed & SEED_MASK)
        if with_declared:
            for key, generator in self.declared.items():
                seed_generator(generator, derive_seed(key, seed))

    def generators(self) -> list[Any]:
        """Return the generators that the roots have referred to in the latest search."""
        if self._reachable is None:
            self._reachable = find_generators(self._roots)
        return self._reachable

    def search_again(self) -> None:
        """Search for generators before the next seed, because the roots may have changed."""
        self._reachable = None

    def load(self, seed: int, load: Callable[[], T]) -> T:
        """Call ``load`` with a seed. Repeat the first call if it has created a generator."""
        self.seed(seed)
        if self.has_loaded:
            return load()
        known = self.generators()
        undo_counting = self.watch_roots(self._roots) if self.watch_roots else lambda: None
        result = load()
        self.has_loaded = True
        self.search_again()
        if set(map(id, self.generators())) <= set(map(id, known)):
            return result
        undo_counting()
        self.seed(seed)
        result = load()
        self.search_again()
        return result


def derive_seed(key: str, seed: int = 0) -> int:
    """Return a seed that fits into a signed 64-bit integer."""
    return xxhash.xxh3_64_intdigest(key.encode(), seed) >> 1


def find_generators(roots: Mapping[str, Any]) -> list[Any]:
    """Return the generators that ``roots`` refer to, in a deterministic order."""
    visits = reachable(roots, _GENERATOR_DEPTH, lambda value: not _generator_kind(value))
    found = [visit for visit in visits if _generator_kind(visit.value)]
    # A seed depends on this order, and the runs of 0.7.0 have not seeded those in `__slots__`.
    found.sort(key=lambda visit: any(slots_of(kind) for kind in map(type, visit.holders)))
    return [visit.value for visit in found]


def _generator_kind(value: Any) -> str | None:
    for kind, name in _GENERATOR_KINDS.items():
        if isinstance(value, kind) and not isinstance(value, random.SystemRandom):
            return name
    return None


def seed_generator(generator: Any, seed: int) -> None:
    """Seed a generator of torch, NumPy or ``random``."""
    match generator:
        case np.random.Generator():
            generator.bit_generator.state = type(generator.bit_generator)(seed).state
        case np.random.RandomState():
            generator.seed(seed & 0xFFFFFFFF)
        case torch.Generator():
            generator.manual_seed(seed)
        case random.Random():
            generator.seed(seed)


# --------------------------------------------------------------------------------------- Collation


def load_samples(dataset: Any, keys: Sequence[Any], collate: Collate | None) -> Fetched:
    """Load and collate samples, using the dataset's ``__getitems__`` if it has one."""
    getitems = getattr(dataset, "__getitems__", None)
    items = getitems(list(keys)) if getitems else [dataset[key] for key in keys]
    batch, size, _, warning, _ = collate_samples(items, collate)
    if collate is not None and len(items) not in (0, len(keys)):
        # The dataset has either dropped samples or collated them, as in `(inputs, targets)`. A
        # list is assumed to contain samples, not fields.
        by_fields = None if isinstance(items, list) else _size_from_fields(batch, len(keys), set())
        size = size if by_fields is None else by_fields
        warning = _size_warning(size, len(keys))
    return Fetched(batch, size, tuple(keys), warning)


def collate_samples(items: list[Any], collate: Collate | None) -> Fetched:
    """Return the batch, the number of samples in it, and a warning if that is uncertain."""
    if collate is None:
        return Fetched(default_collate(items) if items else None, len(items))

    missing = sum(item is None for item in items)
    try:
        batch = collate(items)
    except Exception:
        if missing < len(items):
            raise
        batch = None  # There was nothing to collate.

    size = size_of(batch, items)
    if not missing and (size is None or batch is None):  # The script may get its data elsewhere.
        size = len(items)
    if size is not None:
        return Fetched(batch, size, size_warning=_size_warning(size, len(items)))
    warning = (
        f"the dataset returned None for {missing} of {len(items)} samples, and the size of the "
        "batch cannot be determined, so it is weighted as a full batch. Pass its size: "
        "step.backward(loss, weight=size)"
    )
    return Fetched(batch, len(items), size_warning=warning)


def size_of(batch: Any, items: Sequence[Any]) -> int | None:
    """Return how many samples a batch collated from ``items`` has, or None if that is ambiguous.

    A collate function may drop samples, such as unreadable images, and the loss must be weighted
    by the number that remain. For 8 items, fields with the lengths (8, 20) give 8, the lengths
    (7, 7) give 7, and (7, 20) give None.
    """
    if batch is None:
        return 0
    if isinstance(batch, (tuple, list)) and set(map(id, batch)) <= set(map(id, items)):
        return len(batch)  # The batch is a list of the unchanged samples.
    shapes = {
        tuple(field.shape) for item in items for field in _fields(item) if hasattr(field, "shape")
    }
    return _size_from_fields(batch, len(items), shapes)


def _size_from_fields(batch: Any, requested: int, item_shapes: set[tuple[int, ...]]) -> int | None:
    if not isinstance(batch, (tuple, list, Mapping)) and not hasattr(batch, "shape"):
        batch = getattr(batch, "__dict__", {})
    lengths: set[int] = set()
    for field in _fields(batch):
        shape = getattr(field, "shape", None)
        if shape is not None:
            lengths.update(map(int, shape[:1]))
            if requested in shape[1:2] and tuple(shape[1:]) not in item_shapes:
                return requested  # The layout is (time, batch, ...), not a stack of samples.
        elif hasattr(field, "__len__") and not isinstance(field, (str, bytes, Mapping)):
            lengths.add(len(field))
    if requested in lengths:
        return requested
    return lengths.pop() if len(lengths) == 1 else None


def _fields(value: Any) -> Iterable[Any]:
    if isinstance(value, Mapping):
        return value.values()
    return value if isinstance(value, (tuple, list)) else [value]


def _size_warning(size: int, requested: int) -> str | None:
    if size == requested:
        return None
    return (
        f"a batch contains {size} samples although {requested} were requested, and is weighted "
        "by the number it contains. If the loss is a mean over something else, such as "
        "tokens, pass their count: step.backward(loss, weight=count)"
    )
