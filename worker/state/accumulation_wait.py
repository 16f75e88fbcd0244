"""Decides for how long a save waits for the end of a gradient accumulation. It performs no I/O."""

from __future__ import annotations

import math

from .measurements import Measurements

MIN_STEPS = 32
"""A save may wait at least this many steps, even if no accumulation has been measured yet."""
TIMEOUT = 120.0
"""Seconds after which a save no longer waits, unless the job may be resized."""


class AccumulationWait:
    """Postpones a due snapshot, checkpoint or stop until the gradients have been applied.

    Its decisions depend only on values that are equal on all ranks.

    A wait starts when :meth:`advance` finds a save due inside an accumulation. It ends when the
    gradients have been applied, when the save is no longer due, or when it *expires* at a limit of
    steps or seconds. After an expiry, no save waits again until an optimizer has stepped.

    For example, if the optimizer steps at 8, 16 and so on, a save that is due at step 10 is taken
    at step 16. If the gradients are never applied, the wait expires at step 10 + ``MIN_STEPS``.
    """

    def __init__(self) -> None:
        # The measurements at the start of the current wait, or None between waits.
        self._start: Measurements | None = None
        # The value of `Measurements.since_snapshot` at which a pending stop ends the wait.
        self._stop_deadline: float | None = None
        # The step at which a wait last expired.
        self._expired_step: int | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the latest coordination point has postponed a save for an accumulation."""
        return self._start is not None

    def advance(self, measured: Measurements, *, is_due: bool) -> bool:
        """Advance to a coordination point, and return whether the ranks must not save there."""
        # No save is possible at a position to which the script could not return. Such a step still
        # counts toward the limits if the script accumulates gradients.
        is_unresumable = measured.must_postpone_save
        if not is_due:
            self._end()
            return is_unresumable

        uses_accumulation = measured.accumulating or measured.update_interval > 1
        if is_unresumable and not uses_accumulation:
            return True

        start = self._start_wait(measured)
        if is_unresumable:
            return True
        if _should_wait(measured):
            if not self._has_expired(start, measured):
                return True
            self._expired_step = measured.step
        self._end()
        return False

    def abandons_accumulation(self, measured: Measurements) -> bool:
        """Return whether a stop must discard the current accumulation instead of saving it.

        For example, an elastic job steps its optimizer at 8 and 16, and must stop at step 10. It
        then resumes from the previous snapshot and repeats some steps, because a snapshot of
        partially accumulated gradients would only be valid at the current world size.
        """
        if not measured.is_stopping or not _should_wait(measured):
            return False
        is_progressing = measured.step - measured.update_step < _step_limit(measured)
        return is_progressing and _needs_boundary(measured)

    def _start_wait(self, measured: Measurements) -> Measurements:
        """Start the wait and a stop's deadline if needed, and return the wait's start."""
        if self._start is None:
            self._start = measured
        if self._stop_deadline is None and measured.is_stopping:
            self._stop_deadline = measured.since_snapshot + measured.stop_timeout
        return self._start

    def _has_expired(self, start: Measurements, measured: Measurements) -> bool:
        """Return whether the wait has reached a limit.

        ``since_snapshot`` serves as the clock, because it is equal on all ranks. No coordination
        point resets it during a wait, since the wait postpones all snapshots.
        """
        if self._expired_step is not None and measured.update_step <= self._expired_step:
            return True  # An earlier save has already waited for this accumulation.

        deadline = math.inf
        if not _needs_boundary(measured):
            deadline = start.since_snapshot + TIMEOUT
        if self._stop_deadline is not None:
            deadline = min(deadline, self._stop_deadline)
        if measured.since_snapshot + measured.step_seconds > deadline:
            return True
        return measured.step - start.step >= _step_limit(measured)

    def _end(self) -> None:
        self._start = None
        self._stop_deadline = None


class NonFiniteWait:
    """Postpones a snapshot whose accumulated gradients contain NaN or Inf."""

    def __init__(self) -> None:
        # The step at which non-finite gradients first postponed a snapshot.
        self._non_finite_step: int | None = None

    def record_non_finite(self, measured: Measurements, *, snapshot_step: int) -> bool:
        """Record non-finite gradients, and return whether the snapshot must wait for an update.

        For example, fp16 gradients overflow at step 10, so no snapshot is taken until an optimizer
        has stepped. Gradients that are still not finite after that step are assumed to belong to
        an idle optimizer. They are saved, because they would otherwise prevent all further saves.

        ``snapshot_step`` is the step of the latest snapshot. Each snapshot allows a new wait.
        """
        if self._non_finite_step is None or self._non_finite_step <= snapshot_step:
            self._non_finite_step = measured.step
        return measured.update_step <= self._non_finite_step


def _should_wait(measured: Measurements) -> bool:
    # The checkpoint of `--keep-best` must contain the weights that were evaluated.
    return measured.accumulating and not measured.evaluated


def _step_limit(measured: Measurements) -> float:
    """Return the steps that a save may wait, which cover at least two accumulations."""
    # A gradient scaler may skip an optimizer step.
    return max(MIN_STEPS, 2 * measured.update_interval)


def _needs_boundary(measured: Measurements) -> bool:
    """Return whether the job may be resized, and its accumulations are known to end."""
    return measured.may_resize and measured.update_interval > 1
