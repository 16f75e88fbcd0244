"""Builds micro-batches from an iterable dataset, which is split into one partition per micro-batch of a step.

A dataset that calls ``get_worker_info()`` is split in the same way as among ``DataLoader`` worker
processes. A Hugging Face dataset is split with ``split_dataset_by_node``. Any other dataset is read
in full by every worker, which discards the samples of other workers.

The random seed for each sample depends only on the sample's position, so the result does not depend
on which worker read the preceding samples.
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import importlib
import itertools
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader

from reknit._compat import torch_internals
from reknit._utils import msgpack_codec
from reknit._utils.errors import UnsupportedInRingMode, UsageError, WireError
from reknit.events import Content
from reknit.job.sampling import stream_position
from reknit.job.sampling.sample_order import SampleSchedule, slot_seed
from reknit.job.sampling.stream_position import LaneNote, Position, StreamLayout
from reknit.worker.process.global_generators import seed_all
from reknit.worker.state.tensors import content_digest

from .batches import Batches, Collate, Fetch, Fetched
from .prefetch import AHEAD, BatchRequest, Key, LoaderFetch
from .random_generators import ReachableGenerators

_STATE_BYTES = 1 << 16
"""Maximum size in bytes of the iterable dataset state that workers exchange.

If the state is larger, a worker that takes over a dataset partition rereads it from the start.
"""
_KEPT_STEPS = 4
"""Number of past steps whose samples stay buffered in case a micro-batch has to be recomputed."""
Opened = tuple[Iterator[Any], Callable[[], Any] | None]
"""An iterator over dataset samples, and the function that returns its ``state_dict()``, if it has
one.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class ResumePoint:
    """A saved position in a partition of an iterable dataset, with a hash to verify resuming from it."""

    place: int = 0
    state: Any = None  # The stream's own `state_dict()` at this position.
    samples: int = 0  # Number of subsequent samples that `digest` covers.
    digest: int = 0  # Digest of those samples.


class PartitionReader:
    """Reads one partition of an iterable dataset, and reopens it to seek to an earlier or much later position.

    Args:
        opens: Opens the partition from a saved state, or from the start if the state is None.
        seed: Seeds the random number generators for the sample at a position.
        marked: Returns whether the dataset's state should be recorded before a position.
    """

    def __init__(
        self,
        opens: Callable[[Any], Opened],
        seed: Callable[[int], None],
        marked: Callable[[int], bool] = lambda _place: False,
    ) -> None:
        self._opens = opens
        self._seed = seed
        self._marked = marked
        # Number of samples in the partition; None until its end has been reached.
        self.length: int | None = None
        self._states: dict[int, Any] = {}
        self._resume_differs = False
        self._iterator: Iterator[Any] | None = None
        self._get_state: Callable[[], Any] | None = None
        self._next = 0
        self._held: collections.deque[tuple[int, Any]] = collections.deque()

    def samples(
        self, begin: int, end: int, mark: ResumePoint | None = None, *, kept: int | None = None
    ) -> list[Any]:
        """Return the samples at positions ``[begin, end)`` of this dataset partition, or fewer if it ends earlier.

        Args:
            begin: The first position.
            end: The position after the last one.
            mark: The nearest saved position from which the partition can be reopened, if that is
                necessary.
            kept: Samples from this position on stay buffered for later requests. Defaults to
                ``begin``.
        """
        kept = begin if kept is None else kept
        first = self._held[0][0] if self._held else self._next
        behind = mark is not None and mark.place > self._next and self.length is None
        if self._iterator is None or begin < first or behind:
            self._open(begin, mark)
        while self._held and self._held[0][0] < kept:
            self._held.popleft()
        self._states = {place: state for place, state in self._states.items() if place >= kept}
        while self._next < end and self._read():
            if self._held[0][0] < kept:
                self._held.popleft()
        return [sample for place, sample in self._held if begin <= place < end]

    def mark(self, place: int, samples: int) -> ResumePoint | None:
        """Return the saved dataset state at a buffered position, or None if reading cannot resume from there."""
        state = self._states.get(place)
        if state is None or self._resume_differs:
            return None
        digest = content_digest.digest(
            [sample for at, sample in self._held if place <= at < place + samples]
        )
        return ResumePoint(place, state, samples, digest) if digest else None

    def _open(self, begin: int, mark: ResumePoint | None) -> None:
        """Reopen the dataset partition at the saved position ``mark``, or from the start as a fallback.

        The fallback is used if the dataset yields different samples after resuming, for example
        because it loses the contents of its shuffle buffer.
        """
        if mark is not None and mark.place <= begin and not self._resume_differs:
            self._go_to(mark.place, mark.state)
            while self._next < mark.place + mark.samples and self._read():
                pass
            if content_digest.digest([sample for _, sample in self._held]) == mark.digest:
                return
            self._resume_differs = True
        self._go_to(0, None)

    def _go_to(self, place: int, state: Any) -> None:
        self._held.clear()
        self._states.clear()
        self.length = None
        self._next = place
        self._seed(place)
        self._iterator, self._get_state = self._opens(state)

    def _read(self) -> bool:
        assert self._iterator is not None
        if self.length is not None:
            return False
        if self._next and self._get_state is not None and self._marked(self._next):
            self._states[self._next] = self._get_state()
        self._seed(self._next)
        try:
            self._held.append((self._next, next(self._iterator)))
        except StopIteration:
            self.length = self._next
            return False
        self._next += 1
        return True


class WorkerInfoProbe:
    """A replacement for torch's ``WorkerInfo`` that records whether the dataset accesses ``num_workers``."""

    worker_method = "multiprocessing"
    rng = None

    def __init__(self, part: int, parts: int, seed: int, dataset: Any) -> None:
        self.part = part
        self.parts = parts
        self.seed = seed
        self.dataset = dataset
        self.read_num_workers = False

    @property
    def id(self) -> int:
        """The index of the dataset partition, which the dataset sees as its data loader worker ID."""
        return self.part

    @property
    def num_workers(self) -> int:
        """The number of dataset partitions, which the dataset sees as the number of data loader workers."""
        self.read_num_workers = True
        return self.parts


class Partitioner:
    """Splits an iterable dataset into partitions.

    Args:
        dataset: The iterable dataset. Each partition uses a shallow copy of it.
        parts: The requested number of partitions.
        seed: A function that seeds all generators.
        root: The seed from which ``get_worker_info().seed`` is derived.
        prepare: The loader's ``worker_init_fn``, which may select the dataset's partition.
    """

    def __init__(
        self,
        dataset: Any,
        parts: int,
        seed: Callable[[int], None],
        root: int = 0,
        prepare: Callable[[int], None] | None = None,
    ) -> None:
        self.dataset = dataset
        self._seed = seed
        self._root = root
        self._prepare = prepare
        self.parts = parts  # The requested number, or 1 if the dataset cannot be split.
        self._by_node = _by_node(dataset)
        if (
            self._by_node is None
            and (parts > 1 or prepare is not None)
            and not self._splits_itself()
        ):
            self.parts = 1

    def open(self, part: int, epoch: int, state: Any = None) -> Opened:
        """Open a partition of the iterable dataset for an epoch, from the start or from a saved ``state``."""
        return self._open(part, epoch, state, None)

    def _splits_itself(self) -> bool:
        """Return whether an iterable dataset shards itself with ``get_worker_info()`` and leaves no shard empty.

        A dataset with fewer files than partitions leaves some of them empty.

        Raises:
            UsageError: If ``worker_init_fn`` splits the dataset without reading ``num_workers``.
        """
        first, second = (self._probe(part, max(2, self.parts)) for part in (0, 1))
        (one, read_num_workers) = first
        (other, _) = second
        if self._prepare is not None and not read_num_workers and one and other and one != other:
            raise UnsupportedInRingMode(
                "worker_init_fn splits the dataset without reading the number of loader workers, "
                "so some samples would be skipped",
                hint="use torch.utils.data.get_worker_info().num_workers in worker_init_fn",
            )
        if self.parts == 1 or not read_num_workers or not one or one == other:
            return False
        return self._probe(self.parts - 1, self.parts)[0] != 0

    def _probe(self, part: int, parts: int) -> tuple[int, bool]:
        """Read the first samples of a dataset partition, to find out whether the dataset shards itself.

        Returns their digest (0 if the partition is empty), and whether the dataset read
        ``num_workers``.
        """
        info = WorkerInfoProbe(part, parts, 0, self.dataset)
        self._seed(0)
        try:
            samples = list(itertools.islice(self._open(part, 0, None, info)[0], 2))
        except Exception:  # noqa: BLE001 - some datasets raise if a partition is empty; other errors recur
            samples = []
        return content_digest.digest(samples) if samples else 0, info.read_num_workers

    def _open(self, part: int, epoch: int, state: Any, info: WorkerInfoProbe | None) -> Opened:
        data = self.dataset
        with suppress(TypeError):  # An object that cannot be copied is iterated directly.
            data = copy.copy(data)
        own = self._by_node is None
        info = info or WorkerInfoProbe(
            part if own else 0, self.parts if own else 1, slot_seed(self._root, epoch, part), data
        )
        info.dataset = data
        if self._prepare is not None:
            with torch_internals.worker_info(info):
                self._prepare(info.part)
        if not own and self.parts > 1:
            data = self._by_node(data, rank=part, world_size=self.parts)
        if info.parts == 1:
            info = None
        if callable(getattr(data, "set_epoch", None)):
            data.set_epoch(epoch)
        stateful = data if callable(getattr(data, "load_state_dict", None)) else None
        if state is not None and stateful is not None:
            stateful.load_state_dict(state)
        with torch_internals.worker_info(info):
            iterator = iter(data)
        if stateful is None and callable(getattr(iterator, "load_state_dict", None)):
            stateful = iterator
            if state is not None:
                iterator.load_state_dict(state)
        return _read(iterator, info), getattr(stateful, "state_dict", None)


def _by_node(dataset: Any) -> Any:
    """Return ``split_dataset_by_node`` if the dataset is a Hugging Face ``IterableDataset``, and None otherwise."""
    # The module may be the script's own `datasets`.
    kind = getattr(sys.modules.get("datasets"), "IterableDataset", None)
    if not isinstance(kind, type) or not isinstance(dataset, kind) or not hasattr(kind, "n_shards"):
        return None
    return importlib.import_module("datasets.distributed").split_dataset_by_node


def _read(iterator: Iterator[Any], info: WorkerInfoProbe | None) -> Iterator[Any]:
    while True:
        with torch_internals.worker_info(info):
            try:
                sample = next(iterator)
            except StopIteration:
                return
        yield sample


@dataclasses.dataclass(frozen=True, slots=True)
class BatchPosition:
    """The position of one micro-batch in an iterable dataset."""

    epoch: int
    into: int  # Number of steps since the start of the epoch.
    slot: int
    last: bool  # Whether this is the last epoch of the run.
    # The latest known state of the partition, as stored in `Position`.
    state: tuple[int, bytes] | None = None
    # Whether the position was inferred from the step number, and may be past the end.
    guessed: bool = False


class StreamReader:
    """Reads the micro-batch at a given position of an iterable dataset.

    Args:
        split: The partitions of the dataset.
        cut: The mapping from each micro-batch of a step to a range of samples in a partition.
        collate: Converts a list of samples to a batch.
        whole: Whether each item of the dataset is already a batch.
        seed: The seed from which the seeds of the samples are derived.
    """

    def __init__(
        self,
        split: Partitioner,
        cut: StreamLayout,
        collate: Collate | None,
        *,
        whole: bool,
        seed: int,
    ) -> None:
        self._split = split
        self._cut = cut
        self._collate = collate
        self._whole = whole
        self._root = seed
        self._collated = Fetch(None, collate)
        self._generators = ReachableGenerators(dataset=split.dataset, collate=collate)
        self._parts: dict[tuple[int, int], PartitionReader] = {}

    def first(self) -> list[Any]:
        """Return the first two samples of the first and the last partition of the iterable dataset."""
        return [self._open(0, lane).samples(0, 2) for lane in sorted({0, self._split.parts - 1})]

    def __call__(self, wanted: BatchRequest) -> Fetched:
        """Read the requested micro-batch from the iterable dataset.

        The result's ``about`` field holds the range of samples and the position report for the
        other workers.
        """
        place: BatchPosition = wanted.items
        items, about = self._items(place)
        self._seed(wanted.seed)
        if not items:
            return Fetched(None, 0, about=about)
        if self._collate is not None or self._whole:
            # Copy them: the script may modify samples that are needed again.
            items = torch_internals.tree_map(_clone, items)
        if self._whole:
            return Fetched(
                items[0] if self._collate is None else self._collate(items[0]), 1, about=about
            )
        return msgspec.structs.replace(self._collated.collated(items), about=about)

    def _items(self, place: BatchPosition) -> tuple[list[Any], tuple[int, int, LaneNote | None]]:
        cut = self._cut
        into = place.into
        slot = place.slot
        lane = cut.lane(slot)
        key = place.epoch, lane
        if key not in self._parts:
            self._parts = {
                known: part for known, part in self._parts.items() if known[0] >= place.epoch - 1
            }
            self._parts[key] = self._open(*key)
        part = self._parts[key]
        begin = cut.begin(into, slot)
        following = cut.begin(into + 1, slot)
        ahead = max(2, cut.size if cut.drop_last else 0)
        kept = cut.begin(max(0, into - _KEPT_STEPS), 0)
        held = part.samples(begin, following + ahead, self._mark(place), kept=kept)
        first, end = cut.samples(begin, part.length)
        if place.guessed and first == end:
            raise UsageError(
                f"cannot resume at step {into}, because the stream ends before that step",
                hint=(
                    "the state that the script loaded does not include the position in the "
                    "stream. Resume from a reknit checkpoint, or start counting steps from 0"
                ),
            )
        left, right = cut.samples(following, part.length)
        note = LaneNote(end - first, left == right, place.last)
        if into and cut.marked(lane, begin):
            note = dataclasses.replace(
                note, state=_pack_resume_point(part.mark(begin, end - first))
            )
        plain = note.size == cut.size and not note.ended and not note.state
        return held[first - begin : end - begin], (first, end, None if plain else note)

    def _mark(self, place: BatchPosition) -> ResumePoint | None:
        if place.state is None:
            return None
        state, samples, digest = msgpack_codec.unpack(place.state[1])
        return ResumePoint(self._cut.begin(place.state[0], 0), state, samples, digest)

    def _open(self, epoch: int, lane: int) -> PartitionReader:
        def seed(place: int) -> None:
            self._seed(
                xxhash.xxh3_64_intdigest(f"lane/{self._root}/{epoch}/{lane}/{place}".encode()) >> 1
            )

        return PartitionReader(
            partial(self._split.open, lane, epoch), seed, partial(self._cut.marked, lane)
        )

    def _seed(self, seed: int) -> None:
        seed_all(seed)
        self._generators.seed(seed)


def _clone(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.clone()
    return value.copy() if isinstance(value, np.ndarray) else value


def _pack_resume_point(mark: ResumePoint | None) -> bytes:
    """Serialize a saved dataset position for other workers.

    Returns ``b""`` if it is None, too large or unsupported.
    """
    if mark is None:
        return b""
    try:
        packed = msgpack_codec.pack([mark.state, mark.samples, mark.digest])
        same = msgpack_codec.unpack(packed)[0] == mark.state
    except (TypeError, ValueError, OverflowError, WireError):
        return b""
    return packed if same and len(packed) <= _STATE_BYTES else b""


class StreamBatches(Batches):
    """Provides the micro-batches of an iterable dataset, and tracks the position in each of its partitions.

    Args:
        loader: The dataset's data loader. If it has worker processes, they do the reading.
        schedule: The sample schedule, which gives the maximum number of steps.
        collate: Converts a list of samples to a batch.
        reader: Reads the micro-batch at a position.
        cut: The mapping from each micro-batch of a step to a range of samples in a partition.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        schedule: SampleSchedule,
        collate: Collate | None,
        *,
        reader: StreamReader,
        cut: StreamLayout,
    ) -> None:
        super().__init__(loader.dataset, schedule, collate)
        self._cut = cut
        self._position = self._before = Position()
        self._counted = (-1, 0)
        self._read: dict[tuple[int, int], tuple[int, int, LaneNote | None]] = {}
        self._reached: dict[tuple[int, int], int] = {}
        self._guessed = 0
        first = reader.first()
        if not any(first):
            raise UsageError(
                "the iterable dataset passed to ring.steps is empty",
                hint="check its path and filters",
            )
        self.first_order = content_digest.digest(first)
        self._load = LoaderFetch(
            loader, reader, self._wanted, self._ahead, home=lambda key: cut.lane(key[2])
        )

    def close(self) -> None:
        """Stop the loader's worker processes."""
        self._load.close()

    # The position of the run

    def epoch_of(self, step: int) -> int:
        """Return the epoch that contains ``step``, which must be the current or the previous step."""
        return self._at(step).epoch

    def ends_epoch(self, step: int) -> bool:
        """Return whether the committed step ``step`` used the last samples of its epoch."""
        return self._position.first == step + 1 and step >= 0

    def is_exhausted(self) -> bool:
        """Return whether the last epoch has ended."""
        return self._position.over

    def applied(self, step: int, notes: Sequence[tuple[int, LaneNote]]) -> None:
        """Advance the position in the iterable dataset, using what each micro-batch of a committed step has read."""
        self._counted = step, stream_position.count(notes, self._cut)
        after = self._position.after(step, notes, self._cut)
        if after.epoch != self._position.epoch:
            self._before = self._position
        self._position = after

    def count(self, step: int) -> int:
        """Return the number of samples in a committed step."""
        return self._counted[1] if self._counted[0] == step else self.schedule.batch

    def export(self) -> Any:
        """Return the position in the iterable dataset as plain values, for inclusion in the training state."""
        return msgpack_codec.plain(self._position)

    def restore(self, position: Any, step: int) -> None:
        """Restore the dataset position that `export` saved.

        If it is None, assume ``step`` is in the first epoch.
        """
        self._guessed = step if position is None else 0
        self._position = Position() if position is None else msgpack_codec.typed(position, Position)
        self._before = self._position
        self._reached.clear()
        self._load.close()

    def _at(self, step: int) -> Position:
        """Return the dataset position for ``step``, which may be the last step of the previous epoch."""
        return self._position if step >= self._position.first else self._before

    # Micro-batches

    def content(self, _seconds: float, /) -> Content:
        """Return an empty dataset fingerprint, because an iterable dataset cannot be sampled by index."""
        return Content()

    def auditable(self, step: int, /) -> bool:
        """Return whether another worker's micro-batch in ``step`` can be read cheaply to verify its gradients."""
        into = self._cut.begin(step - self._position.first, 0)
        return into <= stream_position.CHEAP or len(self._position.states) == self._cut.lanes

    def needs_long_seek(self, step: int, slot: int, /) -> bool:
        """Return whether reading a micro-batch requires skipping many samples of the iterable dataset."""
        place = self._wanted((0, step, slot)).items
        lane = self._cut.lane(slot)
        known = max(
            place.state[0] if place.state is not None else 0,
            self._reached.get((place.epoch, lane), 0),
        )
        return self._cut.begin(place.into, 0) - self._cut.begin(known, 0) > stream_position.CHEAP

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return IDs for the samples of a micro-batch, derived from their positions in the dataset.

        Thread-safe.
        """
        first, end, _ = self._read.get((step, slot), (0, 0, None))
        return tuple(place * self._cut.lanes + self._cut.lane(slot) for place in range(first, end))

    def note(self, step: int, slot: int, /) -> LaneNote | None:
        """Return the dataset position update that other workers need for a micro-batch, or None if there is none."""
        return self._read.get((step, slot), (0, 0, None))[2]

    def fetch(self, step: int, slot: int) -> Any:
        """Load micro-batch ``slot`` of ``step``, and seed the random number generators for its forward pass."""
        self._last_fetch = self._load((self._at(step).epoch, step, slot))
        position = self._at(step)
        self._reached = {
            key: into for key, into in self._reached.items() if key[0] == position.epoch
        }
        self._reached[position.epoch, self._cut.lane(slot)] = step - position.first
        self._read = {key: value for key, value in self._read.items() if key[0] >= step - 1}
        self._read[step, slot] = self._last_fetch.about
        self.seed_all(slot_seed(self.schedule.seed, step, slot) ^ 1)
        return self._last_fetch.batch

    def _wanted(self, key: Key) -> BatchRequest:
        _, step, slot = key
        position = self._at(step)
        last = self.schedule.endless and position.epoch + 1 >= self.schedule.epochs
        state = position.states.get(self._cut.lane(slot))
        place = BatchPosition(
            position.epoch,
            step - position.first,
            slot,
            last,
            state,
            guessed=0 < step == self._guessed,
        )
        return BatchRequest(key, slot_seed(self.schedule.seed, step, slot), place)

    def _ahead(self, key: Key) -> Iterator[Key]:
        """Yield the keys of the micro-batches that this worker should prefetch after ``key``.

        The end of the epoch is not known in advance, so micro-batches beyond it are discarded
        later.
        """
        epoch, now, _ = key
        if epoch == self._position.epoch:
            for step in range(now, min(now + AHEAD, self.schedule.steps)):
                yield from (one for slot in self.owned(step) if (one := (epoch, step, slot)) > key)


def batches_of_stream(
    loader: DataLoader[Any],
    *,
    size: int | None,
    slots: int,
    epochs: int,
    seed: int,
    collate: Collate | None,
    steps: int | None = None,
) -> StreamBatches:
    """Return the source of micro-batches for an iterable dataset.

    Args:
        loader: The loader of the dataset. Of its batching options, only ``drop_last`` is used.
        size: The micro-batch size, or None if each item is already a batch.
        slots: The number of micro-batches in a step, which is also the number of dataset
            partitions.
        epochs: The number of passes over the dataset, unless ``steps`` is given.
        seed: The seed from which the seeds of the samples are derived.
        collate: Converts a list of samples to a batch.
        steps: The total number of steps. The dataset is iterated as often as necessary.

    Raises:
        UsageError: If the dataset is empty or can be iterated only once.
    """
    dataset: Any = loader.dataset
    if iter(dataset) is dataset:
        raise UnsupportedInRingMode(
            f"{type(dataset).__name__} can be iterated only once, but each worker must read its "
            "own partition",
            hint="pass ring.steps an object whose __iter__ starts from the beginning, such as a "
            "torch.utils.data.IterableDataset",
        )
    schedule = SampleSchedule.of_stream(size or 1, slots, epochs, seed, steps=steps)
    split = Partitioner(
        dataset, slots, Batches(dataset, schedule, collate).seed, seed, loader.worker_init_fn
    )
    cut = StreamLayout(
        slots, size or 1, split.parts, drop_last=loader.drop_last and size is not None
    )
    reader = StreamReader(split, cut, collate, whole=size is None, seed=seed)
    return StreamBatches(loader, schedule, collate, reader=reader, cut=cut)
