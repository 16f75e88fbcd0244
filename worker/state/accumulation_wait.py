"""Decides for how long a save waits for the end of a gradient accumulation. It performs no I/O.

A *step* is one iteration of the training loop, and an *update* is a call of ``optimizer.step()``.
Between updates, each rank holds partial gradients that are valid only at the current world size.

A *coordination point* is a step boundary at which the ranks all-reduce their ``Measurements``. All
ranks must pass that result to these classes, so that they make the same decisions.
"""

from __future__ import annotations

import dataclasses
import math

from .measurements import Measurements

MIN_STEPS = 32
"""The lowest step limit of a wait, which applies even before an accumulation has been measured."""
TIMEOUT = 120.0
"""Seconds after which a save no longer waits, unless the job may be resized."""


@dataclasses.dataclass(slots=True)
class _Wait:
    """A wait in progress.

    Its clock is ``Measurements.since_snapshot``, which is equal on all ranks. That clock is not
    reset during the wait, because the wait postpones all snapshots.
    """

    start_step: int
    start_time: float
    stop_deadline: float | None = None  # Set once, when the wait first sees a pending stop.


class AccumulationWait:
    """Postpones a due snapshot, checkpoint or stop until the gradients have been applied.

    A wait starts when :meth:`advance` finds a save due inside an accumulation. It ends when the
    gradients have been applied, when the save is no longer due, or when it *expires* at a limit of
    steps or seconds. After an expiry, no save waits again until an optimizer has stepped.

    For example, if the optimizer steps at 8, 16 and so on, a save that is due at step 10 is taken
    at step 16. If the gradients are never applied, the wait expires at step 10 + ``MIN_STEPS``.

    The first of these limits ends the wait:

    * `_step_limit`, so that a script that never applies its gradients is still saved.
    * ``TIMEOUT``, which bounds the unsaved work if steps are slow, unless `_must_follow_update`.
    * The deadline of a pending stop, so that the save fits into the grace period.
    """

    def __init__(self) -> None:
        self._wait: _Wait | None = None
        # The step of the latest save that proceeded because its wait, or an earlier one, expired.
        self._expired_step: int | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the latest coordination point has postponed a save for an accumulation."""
        return self._wait is not None

    def advance(self, measured: Measurements, *, is_due: bool) -> bool:
        """Advance to a coordination point, and return whether the ranks must not save there.

        The result is always true with ``measured.must_postpone_save``, which marks a position from
        which the script could not resume. No limit overrides that flag.

        Args:
            measured: The all-reduced measurements of the point.
            is_due: Whether the ranks would save at this point if nothing postponed the save.
        """
        if not is_due:
            self._wait = None
            return measured.must_postpone_save

        if measured.must_postpone_save:
            # If the script accumulates gradients, this delay counts toward the limits of the wait.
            if measured.accumulating or measured.update_interval > 1:
                self._start_or_continue(measured)
            return True

        if measured.accumulating:
            wait = self._start_or_continue(measured)
            if not self._has_expired(wait, measured):
                return True
            self._expired_step = measured.step
        self._wait = None
        return False

    def abandons_accumulation(self, measured: Measurements) -> bool:
        """Return whether a stop must discard the current accumulation instead of saving it.

        For example, an elastic job steps its optimizer at 8 and 16, and must stop at step 10. It
        then resumes from the previous snapshot and repeats some steps, because a snapshot of
        partially accumulated gradients would only be valid at the current world size.
        """
        if not measured.is_stopping or not measured.accumulating:
            return False
        # If updates have ceased, every stop would discard its steps, so the gradients are saved.
        has_recent_update = measured.step - measured.update_step < _step_limit(measured)
        return has_recent_update and _must_follow_update(measured)

    def _start_or_continue(self, measured: Measurements) -> _Wait:
        """Return the current or a new wait, with a deadline if a stop is pending."""
        if self._wait is None:
            self._wait = _Wait(measured.step, measured.since_snapshot)
        if self._wait.stop_deadline is None and measured.is_stopping:
            self._wait.stop_deadline = measured.since_snapshot + measured.stop_timeout
        return self._wait

    def _has_expired(self, wait: _Wait, measured: Measurements) -> bool:
        """Return whether one more step would exceed a limit of the wait."""
        if self._expired_step is not None and measured.update_step <= self._expired_step:
            return True  # An earlier save has already waited for this accumulation.

        deadline = math.inf
        if not _must_follow_update(measured):
            deadline = wait.start_time + TIMEOUT
        if wait.stop_deadline is not None:
            deadline = min(deadline, wait.stop_deadline)
        if measured.since_snapshot + measured.step_seconds > deadline:
            return True
        return measured.step - wait.start_step >= _step_limit(measured)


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


def _step_limit(measured: Measurements) -> float:
    """Return the steps that a save may wait, which cover at least two accumulations."""
    # A gradient scaler may skip an optimizer step.
    return max(MIN_STEPS, 2 * measured.update_interval)


def _must_follow_update(measured: Measurements) -> bool:
    """Return whether a snapshot must directly follow an update, to be valid at any world size.

    That applies if the job may be resized and its accumulations are known to end.
    """
    return measured.may_resize and measured.update_interval > 1
