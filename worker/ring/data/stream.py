"""Builds micro-batches from an iterable dataset. ``stream_position`` defines its lanes.

A dataset that calls ``get_worker_info()`` is split into lanes in the same way as among loader
processes, and a Hugging Face dataset with ``split_dataset_by_node``. Any other has a single lane,
as does one that selects its samples by their position, which differs in a lane.
An *offset* is the index of a sample in its lane, and determines the sample's seed.

Suppose that worker A computes slot 2, and fails in step 500. Worker B must continue lane 2 at the
same sample. For this purpose, A has occasionally sent its peers a *note* with a *resume point*,
which is a saved state of the dataset. B loads the latest one, and skips the samples up to step 500.
Without a resume point, B rereads the lane from its start. Notes also report a short micro-batch and
the end of a lane, which only the reading worker can detect.
"""

from __future__ import annotations

import copy
import dataclasses
import importlib
import multiprocessing
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch.utils.data import DataLoader

from reknit._compat import datasets_internals, torch_internals
from reknit._compat.torch_internals import LaneInfo
from reknit._utils import msgpack_codec
from reknit._utils.errors import UnsupportedInRingMode, UsageError, WireError
from reknit._utils.imports import class_if_imported
from reknit.events import DatasetFingerprint
from reknit.job.sampling.sample_order import SampleSchedule, slot_seed
from reknit.job.sampling.stream_position import (
    SNAPSHOT_INTERVAL,
    LaneNote,
    StreamLayout,
    StreamPosition,
    count_samples,
)
from reknit.worker.process import script_misuse
from reknit.worker.state.loaders import stream_stages
from reknit.worker.state.tensors import content_digest

from .batches import Collate, Fetched, Seeder, collate_samples, derive_seed, find_generators
from .loader import LoaderBatches, custom_collate

MAX_STATE_BYTES = 1 << 16  # A larger state is not sent, so a successor rereads the lane.
_KEPT_STEPS = 4  # The samples of these past steps stay buffered, in case they are recomputed.
_PROBED_SAMPLES = 2
_RESUMED_SAMPLES = 8  # These must match after a trial resume. Fewer could match by chance.
_LOOKAHEAD_SAMPLES = 2  # A single last sample would belong to the preceding micro-batch.

Opened = tuple[Iterator[Any], Callable[[], Any] | None]
"""An iterator over samples, and the function that returns its ``state_dict()``, if any."""


class _Location(NamedTuple):
    epoch: int
    step_in_epoch: int
    slot: int
    is_last_epoch: bool
    resume_point: bytes
    is_guessed: bool  # It was inferred from the step number, and may be past the end.


class StreamBatches(LoaderBatches):
    """The micro-batches of an iterable dataset.

    Only the notes of a committed step move the position, so all workers have the same position
    regardless of what they have read.
    """

    def __init__(self, loader: DataLoader[Any], schedule: SampleSchedule) -> None:
        reader = StreamReader(loader, schedule)
        super().__init__(loader, schedule, reader.read)
        self._seeder = Seeder(dataset=reader.seeded, collate=self._collate)
        self._layout = reader.layout
        self.has_progressed = reader.has_progressed
        self.is_split_by_position = reader.is_split_by_position
        self.can_seek = reader.can_resume
        first_samples = [
            reader.open_lane(0, lane).samples(0, _PROBED_SAMPLES)
            for lane in sorted({0, self._layout.lanes - 1})
        ]
        if not any(first_samples):
            raise UsageError(
                "the iterable dataset passed to ring.steps is empty",
                hint="check its path and filters",
            )
        # A run of 0.6.0 has the digest of other lanes, and must still admit this worker.
        if not reader.is_split_by_position:
            self.first_order_digest = content_digest.digest(first_samples)
        self._committed_samples = schedule.global_batch_size
        self.restore(None, 0)

    def restore(self, position: Any, step: int) -> None:
        """Restore a position. Without one, as with ``done=step``, assume the first epoch."""
        self._guessed_step = step if position is None else 0
        self._position: StreamPosition = msgpack_codec.typed(position or {}, StreamPosition)
        if len(self._position.states) > self._layout.lanes:  # That version has used more lanes.
            self._position = msgspec.structs.replace(self._position, states={})
        # The script can still use the step before the position.
        self._previous: StreamPosition = self._position
        self._read_samples: dict[tuple[int, int], tuple[int, ...]] = {}  # Since the last commit.
        self.close()

    def export(self) -> Any:
        """Return the position as plain values."""
        return msgpack_codec.plain(self._position)

    def advance_after_commit(self, step: int, notes: Sequence[tuple[int, LaneNote]]) -> None:
        """Advance the position by what each micro-batch of a committed step has read."""
        self._committed_samples = count_samples(notes, self._layout)
        self._previous = self._position
        self._position = self._position.after(step, notes, self._layout)
        self._read_samples.clear()

    def fetch(self, step: int, slot: int) -> Fetched:
        """Return a micro-batch, and record its samples."""
        fetched = super().fetch(step, slot)
        self._read_samples[step, slot] = fetched.samples
        return fetched

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return IDs for the samples of a micro-batch, if this worker has read it."""
        return self._read_samples.get((step, slot), ())

    def count(self, step: int) -> int:  # noqa: ARG002
        """Return the number of samples in the step that was committed last."""
        return self._committed_samples

    def epoch_of(self, step: int) -> int:
        """Return the epoch of a step. Future steps count as part of the current epoch."""
        return self._position.epoch - (step < self._position.epoch_start_step)

    def is_exhausted(self) -> bool:
        """Return whether the last epoch has ended."""
        return self._position.is_finished

    def fingerprint(self, _seconds: float, /) -> DatasetFingerprint:
        """Return an empty fingerprint, because a stream cannot be sampled by index."""
        return DatasetFingerprint()

    def auditable(self, step: int, /) -> bool:
        """Return whether every lane has a resume point, or its first one is not yet due."""
        is_early = step - self._position.epoch_start_step <= SNAPSHOT_INTERVAL
        return is_early or len(self._position.states) == self._layout.lanes

    def can_reload(self) -> bool:
        """Return False, because the reader keeps its latest micro-batches."""
        return False

    def _position_at(self, step: int) -> StreamPosition:
        return self._position if step >= self._position.epoch_start_step else self._previous

    def _locate(self, step: int, slot: int) -> _Location:
        position = self._position_at(step)
        _, resume_point = position.states.get(self._layout.lane(slot), (0, b""))
        # Without a limit on the steps, the number of epochs ends the run.
        is_last = self.schedule.endless and position.epoch + 1 >= self.schedule.epochs
        is_guessed = 0 < step == self._guessed_step
        step -= position.epoch_start_step
        return _Location(position.epoch, step, slot, is_last, resume_point, is_guessed)

    def _may_load(self, slot: int, turn: int, /) -> bool:
        # A lane is read sequentially, so it must stay in one process.
        processes = self._loader.num_workers or 1
        return self._layout.lane(slot) % processes == turn % processes


class StreamReader:
    """Splits a dataset into lanes, and reads micro-batches from them in any process."""

    def __init__(self, loader: DataLoader[Any], schedule: SampleSchedule) -> None:
        dataset: Any = loader.dataset
        # Even if `__iter__` resets such a dataset, its shallow copies may share a file or a cursor.
        if iter(dataset) is dataset:
            raise UnsupportedInRingMode(
                f"{type(dataset).__name__} is its own iterator, but ring mode must read the "
                "dataset at several positions independently",
                hint="pass ring.steps an object whose __iter__ returns a new iterator instead of "
                "self, for example by using yield",
            )
        self._dataset = dataset
        self._collate = custom_collate(loader)
        self._is_batched = loader.batch_size is None
        self._init = loader.worker_init_fn
        self._seed = schedule.seed
        self.is_split_by_position = _is_split_by_position(dataset)
        self.seeded = dataset  # The generators that it refers to are seeded.
        if self.is_split_by_position:
            self.seeded = _generators_outside_shuffles(dataset)
        self._seeder = Seeder(dataset=self.seeded, collate=self._collate)
        self._collate_seeder = Seeder(collate=self._collate)  # It finds generators that come later.
        self._readers: dict[tuple[int, int], LaneReader] = {}  # By epoch and lane.
        self.has_progressed = multiprocessing.RawValue("b")  # Shared with the loader processes.

        # The module may be the script's own `datasets`.
        kind = class_if_imported("datasets", "IterableDataset")
        self._is_hugging_face = hasattr(kind, "n_shards") and isinstance(dataset, kind)
        slots = schedule.slots
        self._keeps_epoch = self._is_hugging_face and _selects_from_shuffle(dataset)
        can_split = self._is_hugging_face
        if not can_split and not self.is_split_by_position:
            # The dataset may read a global stream, or create one in `__iter__`.
            with datasets_internals.sharded_stages() as stages:
                can_split = self._splits_itself(slots)
            self.is_split_by_position = any(map(datasets_internals.counts_samples, stages))
        lanes = slots if can_split and not self.is_split_by_position else 1
        self.layout = StreamLayout(slots, schedule.micro_batch, lanes, loader.drop_last)
        self.can_resume = self._resumes_exactly()

    def read(self, seed: int, location: _Location) -> Fetched:
        """Read a micro-batch, and enough of the slot's next one to learn whether the lane ends."""
        epoch, step, slot, is_last_epoch, resume_point, is_guessed = location
        layout = self.layout
        lane = layout.lane(slot)
        if (epoch, lane) not in self._readers:
            self._readers = {key: old for key, old in self._readers.items() if key[0] >= epoch - 1}
            self._readers[epoch, lane] = self.open_lane(epoch, lane)
        reader = self._readers[epoch, lane]

        offset = layout.start_offset(step, slot)
        next_offset = layout.start_offset(step + 1, slot)
        # With `drop_last`, the next micro-batch exists only if it is full.
        lookahead = max(_LOOKAHEAD_SAMPLES, layout.size if layout.drop_last else 0)
        keep_from = layout.start_offset(step - _KEPT_STEPS)
        items = reader.samples(offset, next_offset + lookahead, resume_point, keep_from)
        offsets = layout.sample_range(offset, reader.length)
        count = len(offsets)
        if is_guessed and not count:
            self._check_guessed_step(epoch, step)

        has_ended = not layout.sample_range(next_offset, reader.length)
        state = reader.resume_point_at(offset, count) if self.can_resume else b""
        note = None
        if count != layout.size or has_ended or state:
            note = LaneNote(count, has_ended, is_last_epoch, state)

        def collate() -> Fetched:
            self._seeder.seed(seed)
            return collate_stream_samples(items[:count], self._collate, is_batched=self._is_batched)

        fetched = self._collate_seeder.load(seed ^ 2, collate)
        samples = tuple(offset * layout.lanes + lane for offset in offsets)
        return fetched._replace(samples=samples, note=note)

    def open_lane(self, epoch: int, lane: int) -> LaneReader:
        """Return a new reader for a lane."""
        info = LaneInfo(lane, self.layout.lanes, slot_seed(self._seed, epoch, lane))
        key = f"lane/{self._seed}/{epoch}/{lane}"

        def before_sample(offset: int) -> None:
            self.has_progressed.value = True
            self._seeder.seed(derive_seed(f"{key}/{offset}"))

        return LaneReader(
            partial(self._open_copy, info, epoch),
            before_sample,
            partial(self.layout.should_snapshot, lane),
        )

    def _resumes_exactly(self) -> bool:
        """Try out a resume point. A shuffled Hugging Face stream, for example, loses its buffer."""
        start = _PROBED_SAMPLES
        owner, successor = self.open_lane(0, 0), self.open_lane(0, 0)
        owner.saves_state_at = lambda offset: offset == start
        # A dataset may fail to load its state. An error in reading recurs during training.
        with suppress(Exception):
            owner.samples(start, start + 1)
            if resume_point := owner.resume_point_at(start, _RESUMED_SAMPLES):
                successor.samples(start, start, resume_point)
                return successor.can_resume
        return False

    def _check_guessed_step(self, epoch: int, step: int) -> None:
        layout = self.layout
        offset = layout.start_offset(step)
        for lane in range(layout.lanes):
            reader = self.open_lane(epoch, lane)
            reader.samples(offset, offset + layout.size, keep_from=offset)
            if layout.sample_range(offset, reader.length):
                return
        raise UsageError(
            f"cannot resume at step {step}, because the stream ends before that step",
            hint="the state that the script loaded does not include the position in the stream. "
            "Resume from a reknit checkpoint, or start counting steps from 0",
        )

    def _splits_itself(self, lanes: int) -> bool:
        """Return whether the dataset splits itself by ``num_workers`` into nonempty lanes."""
        if lanes == 1 and self._init is None:
            return False
        # A probe may create generators, which `_seeder` must still find.
        seeder = Seeder(dataset=self._dataset, collate=self._collate)

        def probe(lane: int) -> tuple[int, bool]:
            info = LaneInfo(lane, max(2, lanes), seed=0)
            seeder.seed(0)
            samples = []
            # Some datasets raise if a lane is empty. Any other error recurs during training.
            with suppress(Exception):
                iterator, _ = self._open_copy(info, 0, None)
                samples = list(islice(iterator, _PROBED_SAMPLES))
            return content_digest.digest(samples) if samples else 0, info.has_read_num_workers

        first, has_read_num_workers = probe(0)
        second, _ = probe(1)
        if not first or first == second:
            return False
        if self._init is not None and second and not has_read_num_workers:
            raise UnsupportedInRingMode(
                "worker_init_fn splits the dataset without reading the number of loader workers, "
                "so some samples would be skipped",
                hint="use torch.utils.data.get_worker_info().num_workers in worker_init_fn",
            )
        # The last lane is empty if the dataset has fewer files than lanes.
        return lanes > 1 and has_read_num_workers and probe(lanes - 1)[0] != 0

    def _open_copy(self, lane: LaneInfo, epoch: int, state: Any) -> Opened:
        """Set up a copy of the dataset as a loader process would, and iterate over it."""
        data = self._dataset
        with suppress(TypeError):  # An object that cannot be copied is iterated directly.
            data = copy.copy(data)
        # A dataset that is split by node must not split itself again.
        info = LaneInfo(0, 1, lane.seed) if self._is_hugging_face else lane
        info.dataset = data
        if self._init is not None:
            with torch_internals.worker_info(info):
                self._init(info.id)
        if self._is_hugging_face and lane.lanes == 1:
            data.__dict__ = dict(vars(data))  # Its copies share their attributes and loaded state.
        elif self._is_hugging_face:
            distributed = importlib.import_module("datasets.distributed")
            data = distributed.split_dataset_by_node(data, lane.id, lane.lanes)
        # Another epoch would reshuffle the samples among which `skip` or `take` selects.
        if callable(getattr(data, "set_epoch", None)) and not self._keeps_epoch:
            data.set_epoch(epoch)

        visible_info = info if info.lanes > 1 else None
        stateful = _load_state(data, state)
        with torch_internals.worker_info(visible_info):
            iterator = iter(data)
        if stateful is None:
            stateful = _load_state(iterator, state)
        return _with_worker_info(iterator, visible_info), getattr(stateful, "state_dict", None)


@dataclasses.dataclass
class LaneReader:
    """Reads any range of a lane, whose iterator only moves forward.

    The reader buffers the samples that precede its offset. It reopens the lane for an earlier
    sample, or if a resume point lets it skip ahead.
    """

    open_lane: Callable[[Any], Opened]  # From a saved state, or from the start for None.
    seed: Callable[[int], None]  # Seeds the generators for an offset.
    saves_state_at: Callable[[int], bool]
    length: int | None = None  # It is known once the end has been reached.
    can_resume: bool = True
    _first: int = sys.maxsize  # The buffer has the offsets `[_first, _next)`, once it is opened.
    _next: int = 0

    def samples(
        self, start: int, end: int, resume_point: bytes = b"", keep_from: int = 0
    ) -> list[Any]:
        """Return the samples ``[start, end)`` that exist, and forget those before ``keep_from``."""
        if resume_point and self.can_resume:
            offset, count, digest, state = msgpack_codec.unpack(resume_point)
            skips_ahead = offset > self._next and self.length is None
            if offset <= start and (start < self._first or skips_ahead):
                self._open(offset, state)
                if content_digest.digest(self.samples(offset, offset + count)) != digest:
                    # For example, the dataset has lost the contents of its shuffle buffer.
                    self.can_resume = False
                    self._open(0, None)
        if start < self._first:
            self._open(0, None)

        while self._next < end and self.length is None:
            if self._next and self._get_state and self.saves_state_at(self._next):
                self._states[self._next] = self._get_state()
            self.seed(self._next)
            try:
                self._buffer[self._next] = next(self._iterator)
                self._next += 1
            except StopIteration:
                self.length = self._next
            while self._first < min(keep_from, self._next):
                del self._buffer[self._first]
                self._states.pop(self._first, None)
                self._first += 1
        return [self._buffer[offset] for offset in range(start, min(end, self._next))]

    def resume_point_at(self, offset: int, count: int) -> bytes:
        """Return the state at a buffered offset with a digest of the next samples, if possible."""
        state = self._states.get(offset)
        if state is not None and self.can_resume:
            digest = content_digest.digest(self.samples(offset, offset + count))
            with suppress(TypeError, ValueError, OverflowError, WireError):
                packed = msgpack_codec.pack([offset, count, digest, state])
                is_lossless = msgpack_codec.unpack(packed)[-1] == state
                if digest and is_lossless and len(packed) <= MAX_STATE_BYTES:
                    return packed
        return b""

    def _open(self, offset: int, state: Any) -> None:
        self.seed(offset)
        self._iterator, self._get_state = self.open_lane(state)
        self._buffer: dict[int, Any] = {}
        self._states: dict[int, Any] = {}
        self._first = self._next = offset
        self.length = None


def _is_split_by_position(dataset: Any) -> bool:
    """Return whether a dataset has a Hugging Face stream that counts its samples to select them.

    Each of four lanes of ``stream.skip(32)`` skips 8 samples of its own files, whereas
    ``stream.take(32)`` has the first 32 samples of the first file.
    """
    return any(map(datasets_internals.counts_samples, stream_stages(dataset)))


def _selects_from_shuffle(dataset: Any) -> bool:
    selections = filter(datasets_internals.counts_samples, stream_stages(dataset))
    return any(any(map(datasets_internals.is_shuffled, stream_stages(each))) for each in selections)


def _generators_outside_shuffles(dataset: Any) -> list[Any]:
    """Omit the generators whose seeds determine which samples a selection receives."""
    shuffles = list(filter(datasets_internals.is_shuffled, stream_stages(dataset)))
    omitted = set(map(id, find_generators({"shuffles": shuffles})))
    return [each for each in find_generators({"dataset": dataset}) if id(each) not in omitted]


def collate_stream_samples(
    items: list[Any], collate: Collate | None, *, is_batched: bool, copies: bool = True
) -> Fetched:
    """Like `collate_samples`. The script may modify samples, so use ``copies`` to keep them."""
    if not items:
        return Fetched(None, 0)
    if copies and (collate is not None or is_batched):
        items = torch_internals.tree_map(_clone, items)
    if is_batched:
        return Fetched(items[0] if collate is None else collate(items[0]), 1)
    return collate_samples(items, collate)


def _load_state(target: Any, state: Any) -> Any:
    """Load a state, if any, and return ``target``. Return None if it cannot load states."""
    if not callable(getattr(target, "load_state_dict", None)):
        return None
    if state is not None:
        target.load_state_dict(state)
    return target


def _with_worker_info(iterator: Iterator[Any], info: LaneInfo | None) -> Iterator[Any]:
    """Yield the samples, with ``get_worker_info()`` patched only while the dataset's code runs."""
    while True:
        with torch_internals.worker_info(info):
            try:
                sample = next(iterator)
            except StopIteration:
                return
        yield sample


def _clone(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.clone()
    if isinstance(value, np.ndarray):
        return value.copy()
    try:
        return copy.deepcopy(value)
    except Exception:  # noqa: BLE001 - A custom class can raise any exception.
        # Such a sample, which may hold an open file, is usable as long as it is not modified.
        script_misuse.warn_once(
            "uncopyable sample",
            f"a sample contains a {type(value).__name__}, which cannot be copied. If the script "
            "modifies or consumes it, a repeated micro-batch gets different data. Yield tensors "
            "or plain values from the dataset instead",
        )
        return value
