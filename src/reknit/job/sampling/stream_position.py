"""Tracks a run's position in a streaming dataset, and divides its samples into micro-batches.

The dataset is split into one partition (`lane` in the code) for each micro-batch of a step. A
worker reads only the partitions of the micro-batches that it computes. A dataset that cannot be
split has a single partition, which every worker reads and divides into consecutive micro-batches.
An exhausted partition yields empty micro-batches, and the epoch ends when all partitions are
exhausted.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

SNAPSHOT_INTERVAL = 16
"""Steps between two snapshots of a streaming dataset's state, which limits the batches reread after
a failure.
"""
MAX_REREAD_SAMPLES = 4096
"""Maximum number of samples that a worker rereads from a streaming dataset to verify another
worker's result.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class LaneNote:
    """A worker's report on reading one micro-batch from its partition of a streaming dataset.

    It is omitted if the micro-batch is full and there is nothing else to report.
    """

    # Number of samples in the micro-batch.
    size: int
    # Whether the partition is exhausted.
    ended: bool = False
    # Whether this is the run's last epoch.
    last: bool = False
    # The stream's state before this micro-batch, with data to verify it. May be empty.
    state: bytes = b""


@dataclasses.dataclass(frozen=True, slots=True)
class StreamLayout:
    """Describes how a streaming dataset is divided into partitions and micro-batches."""

    slots: int
    size: int  # Number of samples in a full micro-batch.
    lanes: int  # Number of partitions, which is either `slots` or 1.
    drop_last: bool = False  # Whether a partition's incomplete last micro-batch is dropped.

    def lane(self, slot: int) -> int:
        """Return the index of the partition from which micro-batch `slot` is read."""
        return slot if self.lanes > 1 else 0

    def begin(self, step: int, slot: int) -> int:
        """Return the offset in its partition at which a micro-batch of an epoch's step starts."""
        batch_index = step if self.lanes > 1 else step * self.slots + slot
        return batch_index * self.size

    def marked(self, lane: int, offset: int) -> bool:
        """Return whether to save the state of a partition at this sample offset.

        The snapshots are staggered, so that different partitions save their state in different
        steps.
        """
        stride = self.begin(1, 0)
        return offset % stride == 0 and (offset // stride + lane) % SNAPSHOT_INTERVAL == 0

    def samples(self, begin: int, length: int | None) -> tuple[int, int]:
        """Return the offsets `[first, end)` of the micro-batch at `begin` in a partition.

        `length` is the number of samples in the partition, if known. A single last sample is added
        to the previous micro-batch, because batch normalization cannot train on it.
        """
        end = begin + self.size
        if length is None:
            return begin, end
        if self.drop_last:
            length -= length % self.size
        elif self.size > 1 and length % self.size == 1 and length > 1:
            if begin == length - 1:
                return begin, begin
            if end == length - 1:
                end = length
        return min(begin, length), min(end, length)


@dataclasses.dataclass(frozen=True, slots=True)
class StreamPosition:
    """The read position in a stream between two steps, which is the same on all workers."""

    epoch: int = 0
    # The step at which the epoch started.
    first: int = 0
    # The latest saved state of each partition of a streaming dataset, as `(step within the epoch,
    # state)`.
    states: Mapping[int, tuple[int, bytes]] = dataclasses.field(default_factory=dict)
    # Whether the last epoch has ended.
    over: bool = False

    def after(
        self, step: int, notes: Sequence[tuple[int, LaneNote]], layout: StreamLayout
    ) -> StreamPosition:
        """Return the read position after a step, given the workers' reports."""
        if sum(note.ended for _, note in notes) == layout.slots:
            return StreamPosition(self.epoch + 1, step + 1, {}, all(note.last for _, note in notes))
        reported = {
            layout.lane(slot): (step - self.first, note.state) for slot, note in notes if note.state
        }
        if reported:
            return dataclasses.replace(self, states={**self.states, **reported})
        return self


def count(notes: Sequence[tuple[int, LaneNote]], layout: StreamLayout) -> int:
    """Return the number of samples that a step has read, given the workers' reports."""
    return layout.slots * layout.size + sum(note.size - layout.size for _, note in notes)
