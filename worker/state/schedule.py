"""Decides when a run's next checkpoint is due, in both modes. This module is pure."""

from __future__ import annotations

import math

from reknit.checkpoint.policy import CheckpointSchedule


class SaveSchedule:
    """A worker's position within the intervals of the saves.

    The workers' clocks differ, and a request reaches them at different steps. Each mode therefore
    makes its workers agree, either on the arguments of :meth:`is_checkpoint_due` or on its result.

    Attributes:
        checkpoint_step: The step of the latest checkpoint that was started, even if it has failed.
        due_step: The next multiple of ``--checkpoint-every-steps``, or infinity.
        stable_since: The time from which the uptime counts, which sets the interval of snapshots.
    """

    def __init__(self, intervals: CheckpointSchedule, *, now: float) -> None:
        self.intervals = intervals
        self.stable_since = now
        self._needed_step = 0
        self.record_checkpoint(0, now)

    def record_checkpoint(self, step: int, now: float) -> None:
        """Record the start of a checkpoint, from which the intervals count."""
        self.checkpoint_step = step
        self.checkpoint_time = now
        interval = self.intervals.every_steps
        self.due_step = (step // interval + 1) * interval if interval else math.inf

    def request_checkpoint(self, step: int) -> None:
        """Make a checkpoint of at least ``step`` steps due, apart from the user's requests."""
        self._needed_step = step

    def is_checkpoint_due(self, step: int, elapsed: float, requested_step: int) -> bool:
        """Return whether a checkpoint is due after ``step`` steps.

        Args:
            elapsed: The seconds since the latest checkpoint.
            requested_step: The minimum step of the latest request.
        """
        requests = requested_step, self._needed_step
        is_requested = any(self.checkpoint_step < request <= step for request in requests)
        return is_requested or step >= self.due_step or elapsed >= self.intervals.seconds
