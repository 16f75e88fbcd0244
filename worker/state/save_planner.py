"""Restricts the saves that are due to states from which training can continue."""

from __future__ import annotations

import dataclasses

from . import schedule
from .accumulation_wait import AccumulationWait, NonFiniteWait
from .measurements import Measurements
from .numerics.guard import NumericalGuard
from .snapshotter import RankSnapshotter


class SavePlanner:
    """Plans the saves of one training around its gradient accumulations.

    At each coordination point, call :meth:`advance_wait`, and pass its result to :meth:`plan`.
    """

    def __init__(self, snapshotter: RankSnapshotter, guard: NumericalGuard) -> None:
        self._snapshotter = snapshotter
        self._guard = guard
        self._accumulation_wait = AccumulationWait()
        self._non_finite_wait = NonFiniteWait()

    @property
    def awaits_optimizer_step(self) -> bool:
        """Whether a save is waiting for the end of a gradient accumulation."""
        return self._accumulation_wait.is_waiting

    def advance_wait(self, measured: Measurements, *, is_test_due: bool) -> bool:
        """Advance the wait for an optimizer step, and return whether saves must be postponed.

        ``is_test_due`` is whether a resume test needs a snapshot. This is not collective.
        """
        without_postponing = schedule.Restrictions(incomplete_update=measured.incomplete_update)
        is_due = self._snapshotter.plan(measured, without_postponing).snapshot or is_test_due
        return self._accumulation_wait.advance(measured, is_due=is_due)

    def plan(self, measured: Measurements, *, postpone: bool) -> schedule.SavePlan:
        """Return what is due, given whether the gradients are suspect or incomplete.

        If a snapshot is due within an accumulation, the ranks check the gradients in a collective.
        """
        is_abandoned = self._accumulation_wait.abandons_accumulation(measured)
        restrictions = schedule.Restrictions(
            must_postpone_save=postpone,
            incomplete_update=measured.incomplete_update or is_abandoned,
        )
        plan = self._snapshotter.plan(measured, restrictions)
        if plan.snapshot and measured.accumulating and not self._guard.has_finite_gradients():
            is_suspect = self._non_finite_wait.record_non_finite(
                measured, snapshot_step=self._snapshotter.last_snapshot.step
            )
            return self._snapshotter.plan(
                measured, dataclasses.replace(restrictions, suspect_gradients=is_suspect)
            )
        return plan
