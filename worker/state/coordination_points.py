"""Decides at a coordination point whether the ranks save or stop.

The ranks communicate only at a *coordination point*, which follows a step about once per second.
There they all-reduce their ``Measurements``, from which each rank derives the same ``SavePlan``.
"""

from __future__ import annotations

from .checks.guard import NumericalGuard
from .checks.step_recorder import StepRecorder
from .epoch_restriction import EpochRestriction
from .live_state import Locate
from .measurements import Measurements
from .resume_check_procedure import ResumeCheckProcedure
from .save_executor import SaveExecutor
from .save_planner import SavePlanner
from .snapshotter import RankSnapshotter
from .step_tracker import StepTracker


class CoordinationPoints:
    """Runs the coordination points of one rank.

    ``Coordinator`` calls :meth:`start_training` once for each training. ``boundaries.py`` calls
    :meth:`coordinate` at each point, with the all-reduced result of a ``MeasurementCollector``.

    A *resume check* verifies that the steps which are repeated after a restart give the same
    results. A *resume test* (``--test-resume``) causes such a restart on purpose.

    A *snapshot* is a copy of the state in memory, and a *checkpoint* is a snapshot that is also
    written to storage.

    Args:
        steps: Counts the steps, and separates the time for saving from the time for training.
        snapshotter: Tracks when saves are due, and the checkpoints in progress.
        resume_checks: Runs resume checks and resume tests.
        step_recorder: Records the digests of steps, which a later resume check compares.
        guard: Rolls the job back if the state contains NaN or Inf.
        epoch_restriction: Defers a resize until the end of an epoch, if the data requires that.
        executor: Takes the planned snapshot, and performs the planned stop.

    Attributes:
        next_step: The step after which the next regular coordination point follows. It starts at 0,
            so that a point follows the first step of each training.
    """

    def __init__(
        self,
        *,
        steps: StepTracker,
        snapshotter: RankSnapshotter,
        resume_checks: ResumeCheckProcedure,
        step_recorder: StepRecorder,
        guard: NumericalGuard,
        epoch_restriction: EpochRestriction,
        executor: SaveExecutor,
    ) -> None:
        self._steps = steps
        self._snapshotter = snapshotter
        self._resume_checks = resume_checks
        self._step_recorder = step_recorder
        self._guard = guard
        self._epoch_restriction = epoch_restriction
        self._executor = executor
        self._planner = SavePlanner(snapshotter, guard)
        self.next_step = 0

    @property
    def awaits_optimizer_step(self) -> bool:
        """Whether a save is waiting for the end of a gradient accumulation."""
        return self._planner.awaits_optimizer_step

    def start_training(self) -> None:
        """Discard the schedule of the previous training."""
        self._planner = SavePlanner(self._snapshotter, self._guard)
        self.next_step = 0

    def coordinate(self, locate: Locate, reduced: Measurements) -> None:
        """Decide whether to save or stop at a coordination point, and do so.

        Each phase can run collectives, so it branches only on values that are equal on all ranks.
        The order is required:

        1. Handle the pending events, because they can request a stop or end a checkpoint.
        2. Check the state after a non-finite loss, before a snapshot can replace the good one.
        3. Plan the save.
        4. Take the snapshot, and stop if that is planned.

        This does not return if the ranks roll back, restart for a resume test, or exit for a stop.

        Args:
            locate: Returns the position of the loops, which a snapshot includes.
            reduced: The all-reduced measurements of this point.

        Raises:
            UsageError: If a resume test is due, but snapshots are not kept in memory.
        """
        measured = self._handle_events(reduced)
        if measured.non_finite_loss:
            self._guard.roll_back_if_non_finite(self._steps.launched)

        is_test_due = self._resume_checks.is_test_due()
        postpone = self._planner.advance_wait(measured, is_test_due=is_test_due)
        plan = self._planner.plan(measured, postpone=postpone)
        self._step_recorder.configure(
            plan.digest_interval, has_accelerator=measured.has_accelerator
        )

        # A test restarts from a snapshot of this point, so it waits for a point that can be saved.
        starts_test = is_test_due and not postpone and not measured.incomplete_update
        self._executor.execute(plan, locate, measured, starts_test=starts_test)
        self._steps.start_next_measurement()
        self.next_step = plan.next_coordination

    def _handle_events(self, reduced: Measurements) -> Measurements:
        """Handle a mismatch, a deferred resize and completed checkpoints.

        Returns:
            The measurements, with ``stop_requested`` set if a deferred resize can happen now, and
            with ``writing`` updated for the checkpoints that have completed.
        """
        if reduced.resume_mismatch:
            self._resume_checks.conclude()
        measured = self._epoch_restriction.advance(reduced)
        with self._steps.counter.saving():
            return self._snapshotter.advance_checkpoints(measured)
