"""Decides at a coordination point whether the ranks save or stop, and carries out that decision.

The ranks communicate only at a *coordination point*, which follows a step about once per second.
There they all-reduce their ``Measurements``, from which each rank derives the same ``SavePlan``.
"""

from __future__ import annotations

from reknit._utils.errors import UsageError

from . import schedule
from .live_state import Locate
from .measurements import Measurements
from .rank_components import RankComponents
from .save_planner import SavePlanner
from .snapshot_procedure import SnapshotKind
from .stop_sequence import StopSequence
from .verification.resume_check import Conclusion


class CoordinationPoints:
    """Runs the coordination points of one rank.

    The measurements for :meth:`coordinate` are those of a ``MeasurementCollector``.

    Attributes:
        next_step: The step after which the next regular coordination point follows.
    """

    def __init__(self, components: RankComponents) -> None:
        self._components = components
        self._resume_check = components.resume_check
        self._snapshotter = components.snapshotter
        self._steps = components.steps
        self._guard = components.guard
        self._planner = SavePlanner(self._snapshotter, self._guard)
        self._stop = StopSequence(
            group=components.group,
            snapshotter=self._snapshotter,
            step_recorder=components.step_recorder,
            final_save=components.final_save,
            stop_handshake=components.stop_handshake,
        )
        self.next_step = 0

    @property
    def _step(self) -> int:
        return self._steps.launched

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
        """
        measured = self._handle_events(reduced)
        if measured.non_finite_loss:
            self._guard.roll_back_if_non_finite(self._step)

        is_test_due = self._resume_check.is_test_due(self._step)
        postpone = self._planner.advance_wait(measured, is_test_due=is_test_due)
        plan = self._planner.plan(measured, postpone=postpone)
        self._components.step_recorder.configure(
            plan.digest_interval, has_accelerator=measured.has_accelerator
        )

        starts_test = is_test_due and not postpone and not measured.incomplete_update
        self._execute(plan, locate, measured, starts_test=starts_test)
        self._steps.start_next_measurement()
        self.next_step = plan.next_coordination

    def conclude_resume_check(self) -> None:
        """Publish whether the resume was exact.

        This is collective. If a resume test needs a replay first, this does not return.
        """
        if self._resume_check.conclude() is Conclusion.NEEDS_REPLAY:
            self._components.final_save.wait()
            self._resume_check.restart()

    def _handle_events(self, reduced: Measurements) -> Measurements:
        """Handle a mismatch, changed servers, a deferred resize and completed checkpoints.

        Returns:
            A copy in which ``stop_requested`` and ``writing`` reflect the last two.
        """
        components = self._components
        if reduced.resume_mismatch:
            self.conclude_resume_check()
        if reduced.servers_changed and components.servers is not None:
            components.servers.agree()
        after_resize = components.epoch_restriction.advance(reduced)
        with self._steps.counter.saving():
            return self._snapshotter.advance_checkpoints(after_resize)

    def _execute(
        self, plan: schedule.SavePlan, locate: Locate, measured: Measurements, *, starts_test: bool
    ) -> None:
        """Take the snapshot that the plan or a resume test needs, and carry out a planned stop."""
        components = self._components
        takes_snapshot = plan.snapshot or starts_test
        if takes_snapshot:
            # This wait is training time. If it hangs, the agent must remain free to save the
            # previous snapshot.
            self._steps.queue.wait_for_current_stream()

        if plan.stop:
            if self._resume_check.awaits_verdict:
                self.conclude_resume_check()
            self._stop.prepare(plan, measured)
        if takes_snapshot:
            evaluation = components.keep_best.take() if measured.evaluated else {}
            is_planned = plan.stop or starts_test
            with self._steps.counter.saving():
                components.snapshot_procedure.take_snapshot(
                    components.items,
                    lambda: components.live_state.capture_and_validate(locate),
                    checkpoint=plan.checkpoint,
                    evaluation=evaluation,
                    kind=SnapshotKind.PLANNED if is_planned else SnapshotKind.PERIODIC,
                )
            self._update_resume_test(starts_test=starts_test)
        if plan.stop:
            self._stop.complete(plan, measured)

    def _update_resume_test(self, *, starts_test: bool) -> None:
        if starts_test and not self._snapshotter.intervals.in_memory:
            raise UsageError(
                "--test-resume needs snapshots in memory",
                hint="raise --snapshot-memory, or omit the test",
            )
        # A test replays from the latest snapshot. If another snapshot is taken during a test, as
        # for a SIGTERM that the script then ignores, the test starts again from that snapshot.
        if starts_test or self._resume_check.is_testing:
            self._resume_check.start_test(self._step)
