"""Schedules the checkpoints that a worker requests itself: before leaving, and during a broker outage."""

from __future__ import annotations

import dataclasses

from reknit.checkpoint.policy import CheckpointSchedule
from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointRequested, Event

FINAL_WRITE_TIMEOUT = 300.0
"""Seconds without a new file after which a worker stops waiting for the final checkpoint."""
FINAL_UPLOAD_TIMEOUT = 3600.0
"""Replaces `FINAL_WRITE_TIMEOUT` for an object store, because uploads can be slow."""
FINAL_RETRY_PAUSES = (0.0, 1.0, 2.0, 4.0, 8.0, 15.0, 15.0, 15.0, 15.0)
"""Seconds before each repetition of a final checkpoint. They are fixed, so that all writers give up together."""
_AGREEMENT_SHARE = 0.5
_WRITE_SHARE = 0.9


@dataclasses.dataclass(frozen=True, slots=True)
class CheckpointPolicy(CheckpointSchedule):
    """The checkpoint settings of a run."""

    enabled: bool = False
    uploads: bool = False  # Checkpoints go to an object store.
    grace: float = 0.0  # Seconds from the request to leave until the worker is killed.


class LeaveCheckpoint:
    """Tracks the checkpoint that a leaving worker waits for, so that no training progress is lost.

    The worker spends up to half of its grace period waiting for the other workers to agree on a checkpoint, and most of
    the remainder waiting for the checkpoint to be written. It leaves regardless if either wait times out or the
    checkpoint fails. At the end of a run, a worker that was not asked to leave waits for as long as files arrive.
    """

    def __init__(self, policy: CheckpointPolicy) -> None:
        self.saved = 0  # The number of steps in the latest checkpoint that is known to be on disk.
        self.failed = False  # The checkpoint that this worker waits for cannot be written.
        self._policy = policy
        self.grace = policy.grace
        self._leave_step = -1
        self._leave_time = 0.0
        self._requested = self._final = ""
        self._last_request = ""  # The checkpoint that the service has requested because workers are leaving.
        self._last_request_committed = False
        self._failures: dict[str, CheckpointFailed] = {}
        self._progressed_at: float | None = None  # The end of the run, or the latest file since then.

    def leave_requested(self, now: float, step: int) -> None:
        """Start the grace period of a worker that was asked to leave after `step` committed steps."""
        if self._leave_step < 0:
            self._leave_step, self._leave_time = step, now

    def run_finished(self, now: float, checkpoint: str) -> None:
        """Start to wait for an attempt to write the final checkpoint."""
        self._final = checkpoint
        self.failed = checkpoint in self._failures
        if self._progressed_at is None:
            self._progressed_at = now

    def file_written(self, now: float) -> None:
        """Extend the wait for the final checkpoint. Files of an earlier one count too, since it is written first."""
        if self._progressed_at is not None:
            self._progressed_at = now

    def failure(self, checkpoint: str) -> CheckpointFailed | None:
        """Return the first reported failure of a checkpoint, from which all workers derive the same next attempt."""
        return self._failures.get(checkpoint)

    def observe(self, event: Event) -> None:
        """Update the progress of the awaited checkpoint from a requested, committed or failed event."""
        if isinstance(event, CheckpointFailed):
            self._failures.setdefault(event.checkpoint, event)
        match event:
            case CheckpointFailed() if event.checkpoint == self._final:
                self.failed = True
            case CheckpointRequested() if self._leave_step >= 0:
                self._requested = event.checkpoint
                if event.final:
                    self._last_request, self._last_request_committed = event.checkpoint, False
            case CheckpointCommitted():
                self.saved = max(self.saved, event.step)
                self._last_request_committed |= event.checkpoint == self._last_request
                self._requested = "" if event.checkpoint == self._requested else self._requested
            case CheckpointFailed() if event.checkpoint == self._requested:
                self._requested = ""
                self.failed = bool(event.worker)  # If only a writer was lost, the service requests it again.

    def is_due(self, now: float, step: int) -> bool:
        """Return whether the leaving worker still waits for the ring to agree on a checkpoint of `step` steps."""
        return self._waits(now, _AGREEMENT_SHARE) and self.saved < step

    def awaits_request(self, now: float, step: int) -> bool:
        """Return whether the ring must keep training until the service requests a checkpoint of `step` steps.

        The ring can take the final checkpoint before it knows that all workers are leaving. The service does not
        request another one, so the workers then stop and save their last step on their own.
        """
        return self.is_due(now, step) and not self._last_request_committed

    def is_unwritten(self, now: float) -> bool:
        """Return whether the leaving worker must still wait for a checkpoint to be written."""
        return self._waits(now, _WRITE_SHARE) and (self.saved < self._leave_step or bool(self._requested))

    def is_urgent(self, now: float) -> bool:
        """Return whether this leaving worker's grace period is too short to keep waiting for joining workers."""
        deadline = self._leave_time + _AGREEMENT_SHARE * self.grace
        return self._policy.enabled and self._leave_step >= 0 and now >= deadline

    def remaining(self, now: float) -> float:
        """Return how many more seconds the worker may spend on the final checkpoint, including further attempts."""
        if not self._policy.enabled or self._progressed_at is None:
            return 0.0
        if self._leave_step >= 0:
            deadline = self._leave_time + _WRITE_SHARE * self.grace
        elif self._policy.uploads:
            deadline = self._progressed_at + FINAL_UPLOAD_TIMEOUT
        else:
            deadline = self._progressed_at + FINAL_WRITE_TIMEOUT
        return max(0.0, deadline - now)

    def _waits(self, now: float, share: float) -> bool:
        leaving = self._policy.enabled and self._leave_step >= 0
        return leaving and not self.failed and now < self._leave_time + share * self.grace


class OfflineSchedule:
    """Decides when a checkpoint is due while the broker, and therefore the checkpoint service, is unreachable.

    Attributes:
        writing: The offline checkpoints that this worker has started and has not yet committed or failed.
        cost: The training time, in seconds, that the latest offline checkpoint took.
    """

    def __init__(self, policy: CheckpointPolicy, min_nodes: int, now: float) -> None:
        self.writing: set[str] = set()
        self.cost = 0.0
        self._policy = policy
        self._min_nodes = min_nodes
        self._step, self._time = 0, now
        self._saved_before_leaving = False

    def restart(self, now: float, step: int, *, leaving: bool = False) -> None:
        """Start the next checkpoint interval, because a checkpoint of ``step`` steps was taken or restored."""
        self._step, self._time = step, now
        self._saved_before_leaving |= leaving

    def is_due(self, now: float, step: int, *, writer: bool, leaving: bool) -> bool:
        """Return whether this worker should request a checkpoint of ``step`` steps.

        Args:
            writer: This worker would write the checkpoint. Only the writer knows if the previous one is finished.
            leaving: This worker was asked to leave, which can leave too few nodes to continue.
        """
        policy = self._policy
        if not policy.enabled:
            return False
        if leaving and self._min_nodes > 1 and not self._saved_before_leaving:
            return True
        if not writer or self.writing:
            return False
        return policy.is_due_by_steps(step, self._step) or policy.is_due_by_time(now - self._time, self.cost)
