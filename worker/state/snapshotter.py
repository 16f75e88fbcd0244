"""Stores the snapshots of a rank, starts checkpoints from them, and tracks when each is due."""

from __future__ import annotations

import collections
import dataclasses
import time
from typing import NamedTuple

import msgspec

from reknit._utils import log
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.worker.process.agent_channel import Attached
from reknit.worker.process.step_counter import StepCounter

from . import schedule
from .checkpoints.rank_checkpoints import Checkpoints, Wait
from .group import Group
from .measurements import Measurements
from .snapshots.buffers import SnapshotMemory
from .snapshots.contents import PartContents, WrittenPart
from .snapshots.parts import Part
from .snapshots.replicated import ReplicatedSnapshots
from .snapshots.sharing import Holders
from .trainings import RankState

_log = log.get("state")


class SavePoint(NamedTuple):
    """The step of a snapshot or checkpoint, and its time on the monotonic clock."""

    step: int
    time: float


class RankSnapshotter:
    """Writes this rank's part of each snapshot, and measures what that costs.

    A *coordination point* is a step boundary at which the ranks all-reduce their measurements.
    At each such point, :meth:`advance_checkpoints` precedes :meth:`plan`. If a snapshot is
    due, :meth:`start_snapshot` and :meth:`store` follow. Once a snapshot exceeds a node's memory
    budget, ``intervals.in_memory`` remains false, and the state is copied only for checkpoints.
    A snapshot that could not be stored still counts as taken, so that the schedule advances.

    Attributes:
        intervals: How often the ranks save.
        trainer_saved: Whether a Trainer has saved its own checkpoint since the latest snapshot.
        last_snapshot: The latest snapshot, or else the point at which training has started.
        last_checkpoint: The latest checkpoint, or else the point at which training has started.
    """

    def __init__(
        self,
        group: Group,
        attached: Attached,
        memory: ReplicatedSnapshots,
        checkpoints: Checkpoints,
        counter: StepCounter,
    ) -> None:
        self._group = group
        self._generation = attached.generation
        self._default_steps = attached.snapshot_steps
        self._memory = memory
        self._checkpoints = checkpoints
        self._counter = counter
        self._snapshots_taken = 0
        # The ranks that held identical copies of each bucket of tensors in the latest snapshot.
        # Such ranks divide the bucket, so that it is stored only once.
        self._holders: dict[int, Holders] = {}
        # The seconds that the latest snapshots of this training took.
        self._durations: collections.deque[float] = collections.deque(maxlen=2)
        self.intervals = schedule.Intervals(
            checkpoints=CheckpointSchedule(attached.checkpoint_steps, attached.checkpoint_seconds)
        )
        start = SavePoint(step=0, time=time.monotonic())
        self.last_snapshot = start
        self.last_checkpoint = start
        self.trainer_saved = False

    @property
    def has_attempted_snapshot(self) -> bool:
        """Whether this process has taken a snapshot of the current training, stored or not."""
        return bool(self._durations)

    @property
    def expected_seconds(self) -> float:
        """The expected duration of a snapshot, or 0 before the first one."""
        # The automatic interval is a large multiple of this duration. If a network outage has
        # delayed one snapshot, its duration would postpone the next snapshot for far too long, so
        # the shorter of the last two counts.
        return min(self._durations, default=0.0)

    def start_training(self, snapshot_every: int | None) -> None:
        """Set the snapshot interval of the next training (an outermost loop or a Trainer call)."""
        steps = snapshot_every or self._default_steps
        self.intervals = dataclasses.replace(self.intervals, snapshot_steps=steps)
        # The costs of the previous training do not apply, and an unknown cost causes a snapshot
        # after the first step.
        self._durations.clear()
        self._memory.reset_replication_seconds()

    def start_at(self, step: int) -> None:
        """Count the steps until the next snapshot and checkpoint from ``step``."""
        self.last_snapshot = self.last_snapshot._replace(step=step)
        self.last_checkpoint = self.last_checkpoint._replace(step=step)

    def continue_checkpoint_schedule(self) -> None:
        """Count from the run's latest checkpoint instead of from the restart. This is collective.

        Frequent failures would otherwise postpone the periodic checkpoints forever.

        Call this once after a resume from a snapshot, and after :meth:`start_at`. It reuses the
        listing of the checkpoints from the search for that snapshot.
        """
        # Without a checkpoint, the age is infinite, so a time-based checkpoint is due immediately.
        step, age = self._checkpoints.finder.latest_step_and_age()
        restart_time = self.last_checkpoint.time
        self.last_checkpoint = SavePoint(step, restart_time - age)

    def plan(
        self, measured: Measurements, restrictions: schedule.Restrictions
    ) -> schedule.SavePlan:
        """Return what is due at a coordination point, without side effects."""
        return schedule.plan(
            self.intervals,
            measured,
            restrictions,
            snapshot_step=self.last_snapshot.step,
            checkpoint_step=self.last_checkpoint.step,
        )

    def advance_checkpoints(self, measured: Measurements) -> Measurements:
        """Conclude a checkpoint whose files are complete, and wait briefly if the next one is due.

        This is collective, so ``measured`` must be the all-reduced measurements.

        Returns:
            ``measured`` for :meth:`plan`, with only ``writing`` updated. That flag means that a
            checkpoint is still in progress, which postpones the next periodic one.
        """
        if measured.stop_requested and measured.saver_succeeded:
            # The agents have already written the latest snapshot as a checkpoint, which makes the
            # ranks' pending checkpoints obsolete.
            self._checkpoints.cancel()
        if measured.writing:
            self._checkpoints.warn_if_slow()

        step = measured.step
        is_due = self.intervals.checkpoints.is_due_by_steps(step, self.last_checkpoint.step)
        if is_due and not measured.stop_requested:
            # The wait lets the next checkpoint have exactly the configured step. A stop skips the
            # wait, because it needs its grace period for the final checkpoint.
            have_ended = self._checkpoints.wait(Wait.BRIEFLY)
            return dataclasses.replace(measured, writing=not have_ended)
        if self._checkpoints.has_pending and not measured.writing:
            # No rank is writing, so the files of the oldest checkpoint are ready for its commit.
            self._checkpoints.conclude_oldest()
            return dataclasses.replace(measured, writing=self._checkpoints.has_pending)
        return measured

    def start_snapshot(self, state: RankState, header: Part) -> PartContents:
        """Number the next snapshot, and return this rank's share of it. This is collective."""
        self._snapshots_taken += 1
        header = msgspec.structs.replace(
            header, snapshot=(self._generation, self._snapshots_taken), previous=self._memory.latest
        )
        contents = PartContents.agree(
            state.captured, state.position, header, self._group, self._holders
        )
        self._holders = contents.holders
        return contents

    def store(
        self,
        contents: PartContents,
        *,
        start_time: float,
        checkpoint: bool,
        leaving: bool,
    ) -> None:
        """Write a snapshot to memory if it fits the budget of every node. This is collective.

        Args:
            contents: The result of :meth:`start_snapshot`.
            start_time: When the rank started to read the state, on the monotonic clock.
            checkpoint: Whether to start a checkpoint from the snapshot.
            leaving: Whether this node is leaving the job.
        """
        part = contents.part
        if self.intervals.in_memory:
            fits = self._memory.prepare(part.size, leaving=leaving)
            self.intervals = dataclasses.replace(self.intervals, in_memory=fits)

        if self.intervals.in_memory:
            written = self._write_to_shared_memory(contents)
        elif checkpoint:
            written = self._write_to_private_memory(contents)
        else:
            # Nothing can be stored, but the schedule advances because the state has been read.
            self._record_snapshot(part, start_time)
            return

        self._record_snapshot(part, start_time)
        if checkpoint:
            self._checkpoints.start([written])
            self.last_checkpoint = SavePoint(part.step, time.monotonic())

    def _record_snapshot(self, part: Part, start_time: float) -> None:
        now = time.monotonic()
        self.last_snapshot = SavePoint(part.step, now)
        self.trainer_saved = False
        # Later snapshots reuse the memory, so its allocation does not predict their cost.
        self._durations.append(now - start_time - self._memory.allocation_seconds)
        _log.debug("snapshot taken", step=part.step, rank=part.rank, seconds=self.expected_seconds)

    def _write_to_shared_memory(self, contents: PartContents) -> WrittenPart:
        """Copy a part to memory that outlives this process, and report its step to the agent."""
        written = self._memory.write(contents, in_use=self._checkpoints.snapshots_in_use)
        self._counter.store_snapshot_step(contents.part.step)
        return written

    def _write_to_private_memory(self, contents: PartContents) -> WrittenPart:
        """Copy a part for a checkpoint only, once the earlier checkpoints have ended."""
        # The node may not have enough memory for a second private copy.
        self._checkpoints.commit_and_wait()
        written, _ = contents.write(SnapshotMemory().reserve(contents.part.size))
        return written
