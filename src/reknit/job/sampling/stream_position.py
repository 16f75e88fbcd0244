"""Tracks a run's position in a streaming dataset, and divides its samples into micro-batches.

The dataset is split into *lanes*, which are disjoint sequences of samples, one for each micro-batch
of a step. A worker reads only the lanes of the micro-batches that it computes. A dataset that
cannot be split has a single lane, which every worker reads and divides into consecutive
micro-batches. An exhausted lane yields empty micro-batches, and the epoch ends when all lanes are
exhausted.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import msgspec

SNAPSHOT_INTERVAL = 16
"""Steps between two snapshots of a streaming dataset's state, which limits the batches reread after
a failure.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class LaneNote:
    """A worker's report on reading one micro-batch from its lane of a streaming dataset.

    It is omitted if the micro-batch is full and there is nothing else to report.
    """

    # Number of samples in the micro-batch.
    size: int
    # Whether the lane is exhausted.
    ended: bool = False
    # Whether this is the run's last epoch.
    last: bool = False
    # The stream's state before this micro-batch, with data to verify it. May be empty.
    state: bytes = b""


@dataclasses.dataclass(frozen=True, slots=True)
class StreamLayout:
    """Describes how a streaming dataset is divided into lanes and micro-batches."""

    slots: int
    size: int  # Number of samples in a full micro-batch.
    lanes: int  # Number of lanes, which is either `slots` or 1.
    drop_last: bool = False  # Whether a lane's incomplete last micro-batch is dropped.

    def lane(self, slot: int) -> int:
        """Return the index of the lane from which micro-batch `slot` is read."""
        return slot if self.lanes > 1 else 0

    def start_offset(self, step_in_epoch: int, slot: int = 0) -> int:
        """Return the offset in its lane at which a micro-batch starts.

        With 4 slots of 8 samples, slot 1 of step 2 starts at 2 * 8 = 16 if each slot has a lane,
        and at (2 * 4 + 1) * 8 = 72 in a single lane.
        """
        batch_index = step_in_epoch if self.lanes > 1 else step_in_epoch * self.slots + slot
        return batch_index * self.size

    def should_snapshot(self, lane: int, offset: int) -> bool:
        """Return whether to save the state of a lane at this sample offset.

        The snapshots are staggered to spread their cost: lane 0 is saved in the steps 0, 16, 32 and
        so on of an epoch, and lane 1 in the steps 15, 31 and 47.
        """
        step_in_epoch, remainder = divmod(offset, self.start_offset(1))
        return remainder == 0 and (step_in_epoch + lane) % SNAPSHOT_INTERVAL == 0

    def sample_range(self, start: int, length: int | None) -> range:
        """Return the offsets of the micro-batch at `start` in a lane.

        `length` is the number of samples in the lane, if known. A single last sample is added
        to the previous micro-batch, because batch normalization cannot train on it.
        For example, 9 samples in micro-batches of 4 give `[0, 4)`, `[4, 9)` and an empty range.
        """
        end = start + self.size
        if length is None:
            return range(start, end)
        if self.drop_last:
            length -= length % self.size
        elif self.size > 1 and length % self.size == 1 and length > 1:
            single_sample = length - 1
            if start == single_sample:
                return range(0)
            if end == single_sample:
                end = length
        return range(start, min(end, length))


class StreamPosition(msgspec.Struct, frozen=True):
    """The read position in a stream between two steps, which is the same on all workers."""

    epoch: int = 0
    epoch_start_step: int = 0
    # The latest saved state of each lane, as `(step within the epoch, state)`.
    states: Mapping[int, tuple[int, bytes]] = {}
    # Whether the last epoch has ended.
    is_finished: bool = False

    def after(
        self, step: int, notes: Sequence[tuple[int, LaneNote]], layout: StreamLayout
    ) -> StreamPosition:
        """Return the read position after a step of the run, given the reports for its slots."""
        if sum(note.ended for _, note in notes) == layout.slots:
            return StreamPosition(self.epoch + 1, step + 1, {}, all(note.last for _, note in notes))
        reported = {
            layout.lane(slot): (step - self.epoch_start_step, note.state)
            for slot, note in notes
            if note.state
        }
        return msgspec.structs.replace(self, states={**self.states, **reported})


def count_samples(notes: Sequence[tuple[int, LaneNote]], layout: StreamLayout) -> int:
    """Return the number of samples that a step has read, given the workers' reports."""
    return layout.slots * layout.size + sum(note.size - layout.size for _, note in notes)
