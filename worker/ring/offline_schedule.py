"""Schedules checkpoints while the broker, and therefore the checkpoint service, is unreachable."""

from __future__ import annotations

from reknit.checkpoint.policy import interval_for_overhead
from reknit.config.child_process_env import RunContext


class OfflineSchedule:
    """Applies the run's checkpoint intervals in a worker. ``Exchange.cv`` guards it.

    Attributes:
        writing: The offline checkpoints that this worker has started and has not yet committed or failed.
        cost: The training time, in seconds, that the latest offline checkpoint took.
    """

    def __init__(self, context: RunContext, now: float) -> None:
        self.writing: set[str] = set()
        self.cost = 0.0
        self._context = context
        self._step, self._time = 0, now
        self._saved_before_leaving = False

    def restart(self, now: float, step: int, *, leaving: bool = False) -> None:
        """Start the next interval, because a checkpoint of ``step`` steps was taken or restored."""
        self._step, self._time = step, now
        self._saved_before_leaving |= leaving

    def due(self, now: float, step: int, *, writer: bool, leaving: bool) -> bool:
        """Return True if this worker should request a checkpoint of ``step`` steps.

        Args:
            writer: This worker would write the checkpoint. Only the writer knows if the previous one is finished.
            leaving: This worker was asked to leave, which can leave too few nodes to continue.
        """
        context = self._context
        if not context.checkpoint_dir:
            return False
        if leaving and context.min_nodes > 1 and not self._saved_before_leaving:
            return True
        if not writer or self.writing:
            return False
        every = context.checkpoint_every_steps
        if every and step // every > self._step // every:
            return True
        intervals = context.checkpoint_every_seconds, interval_for_overhead(self.cost, context.checkpoint_overhead)
        return any(0 < seconds <= now - self._time for seconds in intervals)
