"""Decides when a worker proposes a checkpoint, and how long a leaving worker waits for one."""

from __future__ import annotations

import dataclasses
import math

from reknit.checkpoint.policy import CheckpointSchedule
from reknit.worker.ring.collective.step_agreement import Committed, SaveActivity, SaveStatus

# The fraction of the grace period for which a leaving worker waits for the ring. The rest is
# reserved for writing a checkpoint.
_RING_WAIT_SHARE = 0.5
# The fraction of the grace period for which the worker waits for the storage. The rest lets the
# worker exit before it is killed.
_SAVE_WAIT_SHARE = 0.9


@dataclasses.dataclass(frozen=True, slots=True)
class _LeaveRequest:
    num_steps: int
    time: float


class CheckpointRequests:
    """One worker's knowledge of the run's checkpoints, which each control message updates.

    A checkpoint is identified by the number of steps that it contains. It is *taken* when the ring
    decides to write it, and *saved* once it is durable. In each step, `begin_step` supplies this
    worker's view, and `follow` adopts the ring's decision.

    With a grace period of 100 s, a leaving worker waits for a ring that can save until 50 s have
    passed (`waits_for_ring`), and for the save until 90 s have passed (`waits_for_save`).

    Args:
        schedule: The run's intervals, or None if it has no checkpoints.
        grace: The seconds from a request to leave until the worker is killed.
    """

    def __init__(self, schedule: CheckpointSchedule | None, grace: float, now: float) -> None:
        self.grace = grace
        # The number of steps in the latest checkpoint that is known to be saved.
        self.saved_steps = 0

        self._schedule = schedule
        # The number of steps in the latest checkpoint that was started.
        self._taken_steps = 0
        # When `_taken_steps` last changed. The time interval counts from here.
        self._taken_at = now
        # The highest number of steps for which a checkpoint was requested.
        self._requested_steps = 0
        # The step after which the ring took an unfinished checkpoint.
        self._in_progress: Committed | None = None
        # When this worker was asked to leave. It stays None in a run without checkpoints.
        self._leave: _LeaveRequest | None = None
        # The checkpoint for which this leaving worker waits cannot be written.
        self._has_awaited_save_failed = False

    def request(self, num_steps: int) -> None:
        """Make a checkpoint due unless one with at least `num_steps` steps has been started."""
        self._requested_steps = max(self._requested_steps, num_steps)

    def record_saved(self, num_steps: int) -> None:
        """Record that a checkpoint of `num_steps` steps is durable."""
        self.saved_steps = max(self.saved_steps, num_steps)

    def record_restore(self, now: float, num_steps: int, *, is_saved: bool) -> None:
        """Record that the run continues after `num_steps` steps."""
        self._in_progress = None
        self._taken_steps = num_steps
        self._taken_at = now
        if is_saved:
            self.saved_steps = num_steps

    def _reset_if_rolled_back(self, now: float, step: int) -> None:
        """Forget all checkpoints if a peer has restored a state that precedes the latest one."""
        if max(self.saved_steps, self._taken_steps) > step:
            # For example, this worker knows of a checkpoint of 200 steps, but the peer has resumed
            # the run from step 100. The next `follow` adopts the peer's counts.
            self._in_progress = None
            self._taken_steps = 0
            self._taken_at = now
            self.saved_steps = 0

    def begin_step(
        self, now: float, step: int, activity: SaveActivity, *, training_step: int | None
    ) -> SaveStatus:
        """Account for any rollback, and return this worker's part of the control message.

        Args:
            step: The index of the step that the ring is reducing.
            training_step: The index of the training thread's step, which may be earlier, or None
                before that thread has started to train.
        """
        if self._schedule is None:
            return SaveStatus()
        self._reset_if_rolled_back(now, step)

        if self._is_copy_pending(training_step):
            activity = SaveActivity.WRITING
        elapsed = now - self._taken_at
        is_due = self._schedule.is_due(
            step + 1, self._taken_steps, elapsed, requested_step=self._requested_steps
        )
        awaited = 0
        if self._leave is not None and self.waits_for_save(now):
            awaited = self._leave.num_steps
        return SaveStatus(
            taken=self._taken_steps,
            saved=self.saved_steps,
            awaited=awaited,
            is_due=is_due,
            activity=activity,
        )

    def _is_copy_pending(self, training_step: int | None) -> bool:
        """Return whether the training thread may still have to copy the state for a checkpoint."""
        if self._in_progress is None or training_step is None:
            return False
        # A checkpoint of 10 steps contains the steps 0 to 9, and is copied during step 10.
        return training_step <= self._taken_steps

    def follow(self, now: float, completed: Committed) -> None:
        """Record what the ring has reported and decided in a step."""
        decision = completed.decision
        self.record_saved(decision.saving.saved)
        if self._in_progress is not None and decision.saving.activity is SaveActivity.IDLE:
            self._conclude(self._in_progress, completed)

        taken = decision.saving.taken
        if decision.checkpoint:
            self._in_progress = completed
            taken = completed.step + 1
        if taken > self._taken_steps:
            self._taken_steps = taken
            self._taken_at = now

    def _conclude(self, start: Committed, end: Committed) -> None:
        """Handle the end of the checkpoint that the ring took in the step `start`.

        If it failed and the writers have changed, a lost writer may be the cause, so a new one is
        requested. With the same writers, the storage is assumed to be faulty: the next attempt
        follows the normal schedule, and a leaving worker stops waiting.
        """
        self._in_progress = None
        num_steps = start.step + 1
        if self.saved_steps >= num_steps:
            return
        if _writers(start) != _writers(end):
            self.request(num_steps + 1)  # Any later checkpoint replaces the failed one.
        elif self._leave is not None and num_steps >= self._leave.num_steps:
            self._has_awaited_save_failed = True

    def leave_requested(self, now: float, num_steps: int) -> None:
        """Start the grace period of a worker that has to leave after `num_steps` steps."""
        if self._leave is None and self._schedule is not None:
            self._leave = _LeaveRequest(num_steps, now)

    def waits_for_ring(self, now: float, num_steps: int) -> bool:
        """Return whether this leaving worker waits for a ring that can save `num_steps` steps."""
        if self._leave is None or self._has_awaited_save_failed:
            return False
        return self.saved_steps < num_steps and not self.is_urgent(now)

    def waits_for_save(self, now: float) -> bool:
        """Return whether this leaving worker waits for a save, in case too few nodes remain."""
        if self._leave is None or self._has_awaited_save_failed:
            return False
        return self.saved_steps < self._leave.num_steps and self.seconds_left_to_save(now) > 0

    def is_urgent(self, now: float) -> bool:
        """Return whether too little of the grace period remains to wait for other workers."""
        if self._leave is None:
            return False
        return now >= self._leave.time + _RING_WAIT_SHARE * self.grace

    def seconds_left_to_save(self, now: float) -> float:
        """Return the seconds left for checkpoints, or infinity unless this worker is leaving."""
        if self._leave is None:
            return math.inf
        deadline = self._leave.time + _SAVE_WAIT_SHARE * self.grace
        return deadline - now


def _writers(completed: Committed) -> tuple[int, list[str]]:
    """Identify the processes that have computed a step.

    A replacement has the same name, but a later generation.
    """
    return completed.generation, [owner.worker for owner in completed.owners]
