"""Builds micro-batches from an iterable dataset.

A *slot* is the index of a micro-batch within its step. The dataset is split into one partition, or
*lane*, per slot (see ``partitions``). If the dataset cannot be split, all slots share lane 0. An
*offset* is the index of a sample in its lane. A step starts at the same offset in every lane, which
is ``start_offset(step, slot=0)``.

Suppose that worker A computes slot 2, and fails in step 500. Worker B takes over the slot, and must
continue lane 2 at the same sample. For this purpose, A has occasionally sent its peers a *note*
with a *resume point*, which is a saved state of the dataset. B loads the latest resume point, and
skips the samples up to step 500. Without a resume point, B rereads the lane from its start. Notes
also report a short micro-batch and the end of a lane, which only the reading worker can detect.

The random seed for each sample depends only on the sample's offset, so the result does not depend
on which worker read the preceding samples.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader

from reknit._compat import torch_internals
from reknit._utils import msgpack_codec
from reknit._utils.errors import UnsupportedInRingMode, UsageError, WireError
from reknit.events import DatasetFingerprint
from reknit.job.sampling import stream_position
from reknit.job.sampling.sample_order import CountedSchedule, SampleSchedule, slot_seed
from reknit.job.sampling.stream_position import LaneNote, StreamLayout, StreamPosition
from reknit.worker.process import script_misuse
from reknit.worker.state.tensors import content_digest

from .batches import Batches, Collate, Fetch, Fetched, Seeder
from .partitions import Partitioner, PartitionReader, ResumePoint
from .prefetch import BatchKey, BatchRequest, LoaderFetch, keys_after

_MAX_STATE_BYTES = 1 << 16
"""Maximum size in bytes of the iterable dataset state that workers exchange.

If the state is larger, a worker that takes over a dataset partition rereads it from the start.
"""
_KEPT_STEPS = 4
"""Number of past steps whose samples stay buffered in case a micro-batch has to be recomputed."""
_LOOKAHEAD_SAMPLES = 2
"""The minimum number of samples read from the next micro-batch, to detect the end of an epoch.

One is not enough, because `StreamLayout.sample_range` adds a single last sample to the preceding
micro-batch.
"""


class _ReadRange(NamedTuple):
    """The offsets of a micro-batch's samples in their partition."""

    start: int = 0
    end: int = 0
    note: LaneNote | None = None  # None if the peers can infer the position themselves.


class _StepSize(NamedTuple):
    step: int
    samples: int


@dataclasses.dataclass(frozen=True, slots=True)
class BatchLocation:
    """The location of one micro-batch in an iterable dataset."""

    epoch: int
    # Number of steps since the start of the epoch.
    step_in_epoch: int
    slot: int
    # Whether this is the last epoch of the run.
    is_last_epoch: bool
    # The partition's latest resume point: its step in the epoch, and its serialized form.
    resume_point: tuple[int, bytes] | None = None
    # Whether the location was inferred from the step number, and may be past the end.
    is_guessed: bool = False


class StreamReader:
    """Reads the micro-batch at a given location in an iterable dataset.

    Args:
        partitioner: The partitions of the dataset.
        layout: The mapping from each micro-batch of a step to a range of samples in a partition.
        collate: Converts a list of samples to a batch.
        is_batched: Whether each item of the dataset is already a batch.
        seed: The seed from which the seeds of the samples are derived.
    """

    def __init__(
        self,
        partitioner: Partitioner,
        layout: StreamLayout,
        collate: Collate | None,
        *,
        is_batched: bool,
        seed: int,
    ) -> None:
        self._partitioner = partitioner
        self._layout = layout
        self._collate = collate
        self._is_batched = is_batched
        self._base_seed = seed
        self._collator = Fetch(None, collate)
        self._seeder = Seeder(partitioner.dataset, collate)
        self._readers: dict[tuple[int, int], PartitionReader] = {}

    def first_samples(self) -> list[Any]:
        """Return the first two samples of the first and the last partition."""
        return [
            self._open(0, lane).samples(0, 2) for lane in sorted({0, self._partitioner.parts - 1})
        ]

    def __call__(self, request: BatchRequest) -> Fetched:
        """Read the requested micro-batch from the iterable dataset.

        The result's ``metadata`` field holds the range of samples and the note for the peers.
        """
        location: BatchLocation = request.items
        items, metadata = self._read_items(location)
        self._seeder.seed_data(request.seed)
        if not items:
            return Fetched(None, 0, metadata=metadata)
        if self._collate is not None or self._is_batched:
            # Copy them: the script may modify samples that are needed again.
            items = torch_internals.tree_map(_clone, items)
        if self._is_batched:
            batch = items[0] if self._collate is None else self._collate(items[0])
            return Fetched(batch, 1, metadata=metadata)
        return msgspec.structs.replace(self._collator.collate(items), metadata=metadata)

    def _reader(self, epoch: int, lane: int) -> PartitionReader:
        """Return a partition's reader. A new one evicts the readers before the previous epoch."""
        if (epoch, lane) not in self._readers:
            for old_epoch, old_lane in list(self._readers):
                if old_epoch < epoch - 1:
                    del self._readers[old_epoch, old_lane]
            self._readers[epoch, lane] = self._open(epoch, lane)
        return self._readers[epoch, lane]

    def _read_items(self, location: BatchLocation) -> tuple[list[Any], _ReadRange]:
        """Return a micro-batch's samples and their range in the partition.

        This also reads the start of the slot's next micro-batch, so that the workers learn in this
        step whether the epoch ends. With micro-batches of 8 samples and one partition per slot,
        step 5 returns the samples [40, 48), reads [40, 50), and keeps those from 8 on in the
        buffer.
        """
        layout = self._layout
        step_in_epoch = location.step_in_epoch
        lane = layout.lane(location.slot)
        reader = self._reader(location.epoch, lane)

        offset = layout.start_offset(step_in_epoch, location.slot)
        next_offset = layout.start_offset(step_in_epoch + 1, location.slot)
        # With `drop_last`, the next micro-batch exists only if it is full.
        lookahead = max(_LOOKAHEAD_SAMPLES, layout.size) if layout.drop_last else _LOOKAHEAD_SAMPLES
        keep_from = layout.start_offset(max(0, step_in_epoch - _KEPT_STEPS), slot=0)
        samples = reader.samples(
            offset, next_offset + lookahead, self._resume_point(location), keep_from=keep_from
        )
        start, end = layout.sample_range(offset, reader.length)
        if location.is_guessed and start == end and self._are_all_lanes_exhausted(location):
            raise UsageError(
                f"cannot resume at step {step_in_epoch}, because the stream ends before that step",
                hint=(
                    "the state that the script loaded does not include the position in the "
                    "stream. Resume from a reknit checkpoint, or start counting steps from 0"
                ),
            )

        note = self._make_note(reader, location, offset, size=end - start)
        return samples[start - offset : end - offset], _ReadRange(start, end, note)

    def _are_all_lanes_exhausted(self, location: BatchLocation) -> bool:
        """Return whether no slot has samples in a step. This rereads the partitions."""
        layout = self._layout
        offset = layout.start_offset(location.step_in_epoch, slot=0)
        for lane in range(layout.lanes):
            reader = self._open(location.epoch, lane)
            reader.samples(offset, offset + layout.size)
            start, end = layout.sample_range(offset, reader.length)
            if start < end:
                return False
        return True

    def _make_note(
        self, reader: PartitionReader, location: BatchLocation, offset: int, size: int
    ) -> LaneNote | None:
        """Return a note if a micro-batch is not full, ends its slot or has a resume point."""
        layout = self._layout
        next_offset = layout.start_offset(location.step_in_epoch + 1, location.slot)
        next_start, next_end = layout.sample_range(next_offset, reader.length)
        has_ended = next_start == next_end
        packed = b""
        if location.step_in_epoch > 0 and layout.should_snapshot(
            layout.lane(location.slot), offset
        ):
            packed = _pack_resume_point(reader.resume_point_at(offset, size))
        if size == layout.size and not has_ended and not packed:
            return None
        return LaneNote(size, has_ended, location.is_last_epoch, state=packed)

    def _resume_point(self, location: BatchLocation) -> ResumePoint | None:
        if location.resume_point is None:
            return None
        saved_step, packed = location.resume_point
        state, samples, digest = msgpack_codec.unpack(packed)
        return ResumePoint(self._layout.start_offset(saved_step, slot=0), state, samples, digest)

    def _open(self, epoch: int, lane: int) -> PartitionReader:
        def seed(offset: int) -> None:
            key = f"lane/{self._base_seed}/{epoch}/{lane}/{offset}"
            self._seeder.seed_data(xxhash.xxh3_64_intdigest(key.encode()) >> 1)

        return PartitionReader(
            partial(self._partitioner.open, lane, epoch),
            seed,
            partial(self._layout.should_snapshot, lane),
        )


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


def _pack_resume_point(resume_point: ResumePoint | None) -> bytes:
    """Serialize a saved dataset position for other workers.

    Returns ``b""`` if it is None, too large or unsupported.
    """
    if resume_point is None:
        return b""
    try:
        packed = msgpack_codec.pack(
            [resume_point.state, resume_point.sample_count, resume_point.digest]
        )
        unpacked_state, _, _ = msgpack_codec.unpack(packed)
        is_lossless = unpacked_state == resume_point.state
    except (TypeError, ValueError, OverflowError, WireError):
        return b""
    if not is_lossless or len(packed) > _MAX_STATE_BYTES:
        return b""
    return packed


class StreamBatches(Batches):
    """Provides the micro-batches of an iterable dataset, and tracks each partition's position.

    Fetching never moves the run's position. Only `advance_after_commit` changes it, from the notes
    of a committed step, so all workers have the same position regardless of what they have read.

    Args:
        loader: The dataset's data loader. If it has worker processes, they do the reading.
        schedule: The sample schedule, which gives the maximum number of steps.
        collate: Converts a list of samples to a batch.
        reader: Reads the micro-batch at a location.
        layout: The mapping from each micro-batch of a step to a range of samples in a partition.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        schedule: SampleSchedule,
        collate: Collate | None,
        *,
        reader: StreamReader,
        layout: StreamLayout,
    ) -> None:
        first_samples = reader.first_samples()
        if not any(first_samples):
            raise UsageError(
                "the iterable dataset passed to ring.steps is empty",
                hint="check its path and filters",
            )
        digest = content_digest.digest(first_samples)
        super().__init__(loader.dataset, schedule, collate, first_order_digest=digest)
        self._layout = layout
        self._position = StreamPosition()
        # The previous epoch's position, because the script can still use that epoch's last step.
        self._previous_epoch = self._position
        self._last_committed: _StepSize | None = None
        # By step and slot.
        self._read_ranges: dict[tuple[int, int], _ReadRange] = {}
        # By epoch and lane: the step of the epoch up to which this worker has read.
        self._last_read_steps: dict[tuple[int, int], int] = {}
        # A step that was resumed without a saved position.
        self._guessed_step: int | None = None

        self._load = LoaderFetch(
            loader,
            reader,
            self._make_request,
            self._upcoming_keys,
            process_of=lambda key: layout.lane(key.slot),
        )

    def close(self) -> None:
        """Stop the loader's worker processes."""
        self._load.close()

    # The position of the run

    def epoch_of(self, step: int) -> int:
        """Return the epoch of ``step``, which must be the current or the previous step."""
        return self._position_at(step).epoch

    def ends_epoch(self, step: int) -> bool:
        """Return whether the committed step ``step`` used the last samples of its epoch."""
        return self._position.epoch_start_step == step + 1 and step >= 0

    def is_exhausted(self) -> bool:
        """Return whether the last epoch has ended."""
        return self._position.is_finished

    def advance_after_commit(self, step: int, notes: Sequence[tuple[int, LaneNote]]) -> None:
        """Advance the position by what each micro-batch of a committed step has read."""
        self._last_committed = _StepSize(step, stream_position.count_samples(notes, self._layout))
        after = self._position.after(step, notes, self._layout)
        if after.epoch != self._position.epoch:
            self._previous_epoch = self._position
        self._position = after

    def count(self, step: int) -> int:
        """Return the size of the last committed step. Any other step counts as a full batch."""
        if self._last_committed is not None and self._last_committed.step == step:
            return self._last_committed.samples
        return self.schedule.global_batch_size

    def export(self) -> Any:
        """Return the position in the dataset as plain values, for the training state."""
        return msgpack_codec.plain(self._position)

    def restore(self, position: Any, step: int) -> None:
        """Restore the dataset position that `export` saved.

        ``position`` is None if no position was saved, as when the script has loaded its own
        checkpoint and passes ``done=step``. ``step`` is then assumed to be in the first epoch.
        """
        if position is None:
            self._guessed_step = step
            self._position = StreamPosition()
        else:
            self._guessed_step = None
            self._position = msgpack_codec.typed(position, StreamPosition)
        self._previous_epoch = self._position
        self._last_read_steps.clear()
        # This discards what was prefetched for the old position. The next fetch starts over.
        self._load.close()

    def _position_at(self, step: int) -> StreamPosition:
        """Return the position for ``step``, which may be the last step of the previous epoch."""
        return self._position if step >= self._position.epoch_start_step else self._previous_epoch

    # Micro-batches

    def fingerprint(self, _seconds: float, /) -> DatasetFingerprint:
        """Return an empty fingerprint, because an iterable dataset cannot be sampled by index."""
        return DatasetFingerprint()

    def auditable(self, step: int, /) -> bool:
        """Return whether a peer's micro-batch in ``step`` can be read cheaply to verify it."""
        offset = self._layout.start_offset(step - self._position.epoch_start_step, slot=0)
        can_resume_all_lanes = len(self._position.states) == self._layout.lanes
        return offset <= stream_position.MAX_REREAD_SAMPLES or can_resume_all_lanes

    def needs_long_seek(self, step: int, slot: int, /) -> bool:
        """Return whether reading a micro-batch requires skipping many samples."""
        location = self._locate(step, slot)
        nearest_step = self._last_read_steps.get((location.epoch, self._layout.lane(slot)), 0)
        if location.resume_point is not None:
            saved_step, _ = location.resume_point
            nearest_step = max(nearest_step, saved_step)
        target_offset = self._layout.start_offset(location.step_in_epoch, slot=0)
        nearest_offset = self._layout.start_offset(nearest_step, slot=0)
        return target_offset - nearest_offset > stream_position.MAX_REREAD_SAMPLES

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return IDs for the samples of a micro-batch, derived from their lane and offsets.

        Any thread may call this method, because it performs one lookup of an immutable entry.
        """
        start, end, _ = self._read_ranges.get((step, slot), _ReadRange())
        lane = self._layout.lane(slot)
        return tuple(offset * self._layout.lanes + lane for offset in range(start, end))

    def lane_note(self, step: int, slot: int, /) -> LaneNote | None:
        """Return the note that the peers need for a micro-batch, if any."""
        return self._read_ranges.get((step, slot), _ReadRange()).note

    def _load_slot(self, step: int, slot: int) -> Fetched:
        position = self._position_at(step)
        fetched = self._load(BatchKey(position.epoch, step, slot))
        self._record_lane_progress(position, step, slot)
        self._record_read_range(step, slot, fetched.metadata)
        self._seed_forward_pass(step, slot)
        return fetched

    def _record_lane_progress(self, position: StreamPosition, step: int, slot: int) -> None:
        """Record how far this worker has read a slot's lane, and forget all other epochs."""
        self._last_read_steps = {
            (epoch, lane): reached
            for (epoch, lane), reached in self._last_read_steps.items()
            if epoch == position.epoch
        }
        self._last_read_steps[position.epoch, self._layout.lane(slot)] = (
            step - position.epoch_start_step
        )

    def _record_read_range(self, step: int, slot: int, read_range: _ReadRange) -> None:
        """Record a micro-batch's range, and forget the ranges before the previous step."""
        self._read_ranges = {
            (read_step, read_slot): span
            for (read_step, read_slot), span in self._read_ranges.items()
            if read_step >= step - 1
        }
        self._read_ranges[step, slot] = read_range

    def _locate(self, step: int, slot: int) -> BatchLocation:
        position = self._position_at(step)
        # Without a limit on the steps, the number of epochs ends the run.
        has_no_step_limit = self.schedule.endless
        is_last_epoch = has_no_step_limit and position.epoch + 1 >= self.schedule.epochs
        return BatchLocation(
            epoch=position.epoch,
            step_in_epoch=step - position.epoch_start_step,
            slot=slot,
            is_last_epoch=is_last_epoch,
            resume_point=position.states.get(self._layout.lane(slot)),
            is_guessed=step > 0 and step == self._guessed_step,
        )

    def _make_request(self, key: BatchKey) -> BatchRequest:
        seed = slot_seed(self.schedule.seed, key.step, key.slot)
        return BatchRequest(key, seed, self._locate(key.step, key.slot))

    def _upcoming_keys(self, key: BatchKey) -> Iterator[BatchKey]:
        """Yield the keys of the micro-batches that this worker should prefetch after ``key``.

        The end of the epoch is not known in advance, so micro-batches beyond it are discarded
        later.
        """
        if key.epoch == self._position.epoch:
            yield from keys_after(key, self.schedule.steps, self._expected_slots)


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
        UsageError: If the dataset is empty or is its own iterator.
    """
    dataset: Any = loader.dataset
    # Even if `__iter__` resets such a dataset, its shallow copies may share a file or a cursor.
    if iter(dataset) is dataset:
        raise UnsupportedInRingMode(
            f"{type(dataset).__name__} is its own iterator, but ring mode must read the dataset "
            "at several positions independently",
            hint="pass ring.steps an object whose __iter__ returns a new iterator instead of self, "
            "for example by using yield",
        )

    is_batched = size is None
    micro_batch = size or 1
    schedule = CountedSchedule.of_stream(micro_batch, slots, epochs, seed, steps=steps)
    seed_generators = Seeder(dataset, collate).seed_data
    partitioner = Partitioner(dataset, slots, seed_generators, seed, loader.worker_init_fn)
    drop_last = loader.drop_last and not is_batched
    layout = StreamLayout(slots, micro_batch, partitioner.parts, drop_last=drop_last)
    reader = StreamReader(partitioner, layout, collate, is_batched=is_batched, seed=seed)
    return StreamBatches(loader, schedule, collate, reader=reader, layout=layout)
