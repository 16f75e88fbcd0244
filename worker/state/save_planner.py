"""Restricts the saves that are due to states from which training can continue."""

from __future__ import annotations

import dataclasses

from . import schedule
from .accumulation_wait import AccumulationWait, NonFiniteWait
from .checks.guard import NumericalGuard
from .measurements import Measurements
from .snapshotter import RankSnapshotter


class SavePlanner:
    """Plans the saves of one training around its gradient accumulations.

    Partially accumulated gradients are valid only at the current world size, and may have
    overflowed. A save that is due inside an accumulation therefore waits for the optimizer step. If
    that wait expires, the ranks check that the gradients are finite before they save them.

    At each coordination point, all ranks make these calls once, with the all-reduced measurements::

        postpone = planner.advance_wait(measured, is_test_due=False)
        plan = planner.plan(measured, postpone=postpone)

    Args:
        snapshotter: Computes what is due under given restrictions. Its ``plan`` has no side
            effects, so this class calls it repeatedly to compare alternatives.
        guard: Checks the gradients of all ranks.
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

        ``is_test_due`` is whether ``--test-resume`` needs a snapshot. This is not collective.
        """
        without_postponing = schedule.Restrictions(incomplete_update=measured.incomplete_update)
        is_due = self._snapshotter.plan(measured, without_postponing).snapshot or is_test_due
        return self._accumulation_wait.advance(measured, is_due=is_due)

    def plan(self, measured: Measurements, *, postpone: bool) -> schedule.SavePlan:
        """Return whether to save or stop now. ``postpone`` is the result of :meth:`advance_wait`.

        If a snapshot is due within an accumulation, the ranks check the gradients in a collective.
        """
        # An elastic job that must stop inside an accumulation keeps its previous snapshot, from
        # which it can resume at any world size.
        is_abandoned = self._accumulation_wait.abandons_accumulation(measured)
        restrictions = schedule.Restrictions(
            must_postpone_save=postpone,
            incomplete_update=measured.incomplete_update or is_abandoned,
        )
        plan = self._snapshotter.plan(measured, restrictions)
        saves_gradients = plan.snapshot and measured.accumulating
        if not saves_gradients or self._guard.has_finite_gradients():
            return plan

        # Non-finite gradients block the snapshot only until the next optimizer step. Otherwise,
        # those of an idle optimizer would prevent all further saves.
        is_suspect = self._non_finite_wait.record_non_finite(
            measured, snapshot_step=self._snapshotter.last_snapshot.step
        )
        restrictions = dataclasses.replace(restrictions, suspect_gradients=is_suspect)
        return self._snapshotter.plan(measured, restrictions)
