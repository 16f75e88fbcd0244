"""Decides for how long a save waits for the end of a gradient accumulation. This module is pure."""

from __future__ import annotations

import math

from .schedule import Measurements

MIN_STEPS = 32
"""Steps for which a save waits if no long accumulation has ended yet.

The optimizer may never step.
"""
TIMEOUT = 120.0
"""Seconds after which a save no longer waits, unless the job may be resized."""


class AccumulationWait:
    """The wait of a due snapshot, checkpoint or stop.

    It depends only on values that are equal on all ranks.
    """

    def __init__(self) -> None:
        self._start: Measurements | None = None
        self._stop_deadline: float | None = None  # A value of `Measurements.since_snapshot`.
        self._expired_step: int | None = None
        # The step at which non-finite gradients first postponed a snapshot.
        self._non_finite_step: int | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the latest coordination point has postponed a save in a script that accumulates gradients."""
        return self._start is not None

    def postpones(self, measured: Measurements, *, is_due: bool) -> bool:
        """Advance to a coordination point, and return whether the ranks must not save there."""
        if not is_due:
            self._end()
            return bool(measured.postpone)
        if measured.postpone and not measured.accumulating and measured.update_interval <= 1:
            return True
        is_expired = self._advance(measured)
        if measured.postpone:
            return True
        # The checkpoint of `--keep-best` must contain the weights that were evaluated.
        if measured.accumulating and not measured.evaluated:
            if not is_expired:
                return True
            self._expired_step = int(measured.step)
        self._end()
        return False

    def abandons_accumulation(self, measured: Measurements) -> bool:
        """Return whether a stop that cannot wait any longer keeps the previous snapshot, which is valid at any size."""
        is_stopping = measured.stop_requested or measured.signaled
        is_progressing = measured.step - measured.update_step < _step_limit(measured)
        is_inside = measured.accumulating and not measured.evaluated
        return bool(is_stopping and is_inside and is_progressing and _needs_boundary(measured))

    def awaits_update(self, measured: Measurements, *, snapshot_step: int) -> bool:
        """Return whether a snapshot with non-finite gradients must wait until an optimizer applies or discards them.

        Gradients that outlast an optimizer step belong to an idle optimizer, and must not prevent
        all further saves.
        """
        if self._non_finite_step is None or self._non_finite_step <= snapshot_step:
            self._non_finite_step = int(measured.step)
        return measured.update_step <= self._non_finite_step

    def _advance(self, measured: Measurements) -> bool:
        """Start or continue the wait, and return whether it has reached a limit."""
        if self._start is None:
            self._start = measured
        if self._stop_deadline is None and (measured.stop_requested or measured.signaled):
            self._stop_deadline = measured.since_snapshot - measured.negated_stop_timeout
        if self._expired_step is not None and measured.update_step <= self._expired_step:
            return True  # An earlier save has already waited for this accumulation.
        deadline = math.inf if _needs_boundary(measured) else self._start.since_snapshot + TIMEOUT
        if self._stop_deadline is not None:
            deadline = min(deadline, self._stop_deadline)
        next_step_is_late = measured.since_snapshot + measured.step_seconds > deadline
        return next_step_is_late or measured.step - self._start.step >= _step_limit(measured)

    def _end(self) -> None:
        self._start = None
        self._stop_deadline = None


def _step_limit(measured: Measurements) -> float:
    # A gradient scaler may skip an optimizer step.
    return max(MIN_STEPS, 2 * measured.update_interval)


def _needs_boundary(measured: Measurements) -> bool:
    """Return whether the job may be resized, and its accumulations are known to end."""
    return bool(measured.may_resize) and measured.update_interval > 1
