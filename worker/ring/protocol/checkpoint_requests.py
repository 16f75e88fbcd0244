"""Decides when a worker proposes a checkpoint, and how long a leaving worker waits for one."""

from __future__ import annotations

import dataclasses
import math

from reknit.checkpoint.policy import CheckpointSchedule
from reknit.worker.ring.collective.step_agreement import Committed, SaveActivity, SaveStatus

# The fraction of the grace period for which a leaving worker waits for the ring.
_AGREEMENT_SHARE = 0.5
# The fraction of the grace period for which it waits for the storage.
_WRITE_SHARE = 0.9


@dataclasses.dataclass(frozen=True, slots=True)
class _LeaveRequest:
    step: int
    time: float


class CheckpointRequests:
    """One worker's knowledge of the run's checkpoints, which each control message updates.

    A checkpoint is identified by the number of steps that it contains. It is *taken* when the ring
    decides to write it, and *saved* once it is durable. In each step, `status` supplies this
    worker's view, and `follow` adopts the ring's decision.

    Args:
        schedule: The run's intervals, or None if it has no checkpoints.
        grace: The seconds from a request to leave until the worker is killed.
    """

    def __init__(self, schedule: CheckpointSchedule | None, grace: float, now: float) -> None:
        self.grace = grace
        # The number of steps in the latest checkpoint that is known to be committed.
        self.saved = 0

        self._schedule = schedule
        # The number of steps in the latest checkpoint that was started.
        self._taken = 0
        # When `_taken` last changed. The time interval counts from here.
        self._taken_at = now
        # The highest number of steps for which a checkpoint was requested.
        self._requested = 0
        # The step after which the ring took an unfinished checkpoint.
        self._in_progress: Committed | None = None
        # When this worker was asked to leave. It stays None in a run without checkpoints.
        self._leave: _LeaveRequest | None = None
        # The checkpoint for which this leaving worker waits cannot be written.
        self._has_failed = False

    def request(self, step: int) -> None:
        """Make a checkpoint due unless one with at least `step` steps has been started."""
        self._requested = max(self._requested, step)

    def committed(self, step: int) -> None:
        """Record that a checkpoint of `step` steps is durable."""
        self.saved = max(self.saved, step)

    def restored(self, now: float, step: int, *, is_saved: bool) -> None:
        """Record that the run continues after `step` steps."""
        self._in_progress = None
        self._taken = step
        self._taken_at = now
        if is_saved:
            self.saved = step

    def status(
        self, now: float, step: int, activity: SaveActivity, *, training_step: int | None
    ) -> SaveStatus:
        """Return this worker's contribution to the control message of `step`."""
        if self._schedule is None:
            return SaveStatus()
        if max(self.saved, self._taken) > step:  # Another worker has restored an earlier state.
            self.restored(now, 0, is_saved=True)

        if self._is_copy_pending(training_step):
            activity = SaveActivity.WRITING
        elapsed = now - self._taken_at
        is_due = self._schedule.is_due(
            step + 1, self._taken, elapsed, requested_step=self._requested
        )
        awaited = 0
        if self._leave is not None and self.is_unwritten(now):
            awaited = self._leave.step
        return SaveStatus(
            taken=self._taken, saved=self.saved, awaited=awaited, is_due=is_due, activity=activity
        )

    def _is_copy_pending(self, training_step: int | None) -> bool:
        """Return whether the training thread may still have to copy the state for a checkpoint."""
        if self._in_progress is None or training_step is None:
            return False
        return training_step <= self._taken

    def follow(self, now: float, commit: Committed) -> None:
        """Record what the ring has reported and decided in a step."""
        decision = commit.decision
        self.committed(decision.saving.saved)
        if self._in_progress is not None and decision.saving.activity is SaveActivity.IDLE:
            self._conclude(self._in_progress, commit)

        taken = decision.saving.taken
        if decision.checkpoint:
            self._in_progress = commit
            taken = commit.step + 1
        if taken > self._taken:
            self._taken = taken
            self._taken_at = now

    def _conclude(self, start: Committed, end: Committed) -> None:
        """Handle the end of the checkpoint that the ring took in the step `start`.

        If it failed and the writers have changed, a lost writer may be the cause, so a new one is
        requested. With the same writers, the storage is assumed to be faulty: the next attempt
        follows the normal schedule, and a leaving worker stops waiting.
        """
        self._in_progress = None
        step = start.step + 1
        if self.saved >= step:
            return
        if _writers(start) != _writers(end):
            self.request(step + 1)
        elif self._leave is not None and step >= self._leave.step:
            self._has_failed = True

    def leave_requested(self, now: float, step: int) -> None:
        """Start the grace period of a worker that has to leave after `step` committed steps."""
        if self._leave is None and self._schedule is not None:
            self._leave = _LeaveRequest(step, now)

    def is_unsaved(self, now: float, step: int) -> bool:
        """Return whether this leaving worker waits for a ring that can save its `step` steps."""
        if self._leave is None or self._has_failed:
            return False
        return self.saved < step and not self.is_urgent(now)

    def is_unwritten(self, now: float) -> bool:
        """Return whether this leaving worker waits for a commit, in case too few nodes remain."""
        if self._leave is None or self._has_failed:
            return False
        return self.saved < self._leave.step and self.remaining_grace(now) > 0

    def is_urgent(self, now: float) -> bool:
        """Return whether too little of the grace period remains to wait for other workers."""
        if self._leave is None:
            return False
        return now >= self._leave.time + _AGREEMENT_SHARE * self.grace

    def remaining_grace(self, now: float) -> float:
        """Return the seconds left for checkpoints, or infinity unless this worker is leaving."""
        if self._leave is None:
            return math.inf
        deadline = self._leave.time + _WRITE_SHARE * self.grace
        return deadline - now


def _writers(commit: Committed) -> tuple[int, list[str]]:
    """Identify the processes that have computed a step.

    A replacement has the same name, but a later generation.
    """
    return commit.generation, [owner.worker for owner in commit.owners]
