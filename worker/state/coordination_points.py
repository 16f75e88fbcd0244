"""Decides at a coordination point whether the ranks save or stop, and carries out that decision.

The ranks communicate only at a *coordination point*, which follows a step about once per second.
There they all-reduce their ``Measurements``, from which each rank derives the same ``SavePlan``.
"""

from __future__ import annotations

from collections.abc import Callable

from reknit._utils.errors import UsageError

from . import schedule
from .ddp.reduction_servers import RankServers
from .epoch_restriction import EpochRestriction
from .final_save import FinalSave
from .keep_best import KeepBest
from .live_state import LiveState, Locate
from .measurements import Measurements
from .numerics.guard import NumericalGuard
from .save_planner import SavePlanner
from .snapshot_procedure import SnapshotKind, SnapshotProcedure
from .snapshotter import RankSnapshotter
from .step_tracker import StepTracker
from .stop_sequence import StopSequence
from .verification.resume_check import Conclusion, ResumeCheck
from .verification.step_recorder import StepRecorder


class CoordinationPoints:
    """Runs the coordination points of one rank.

    ``Coordinator`` calls :meth:`start_training` once for each training. ``boundaries.py`` calls
    :meth:`coordinate` at each point, with the all-reduced result of a ``MeasurementCollector``.

    A *resume check* verifies that the steps which are repeated after a restart give the same
    results. A *resume test* (``--test-resume``) causes such a restart on purpose.

    A *snapshot* is a copy of the state in memory, and a *checkpoint* is a snapshot that is also
    written to storage. This class owns only their schedule. ``RankComponents`` owns the arguments.

    Args:
        steps: Counts the steps, and separates the time for saving from the time for training.
        keep_best: Holds the logged metric of ``--keep-best`` until a checkpoint takes it.
        snapshotter: Tracks when saves are due, and the checkpoints in progress.
        resume_check: Runs resume checks and resume tests.
        step_recorder: Records the digests of steps, which a later resume check compares.
        guard: Rolls the job back if the state contains NaN or Inf.
        live_state: Reads the state from the script's objects.
        epoch_restriction: Defers a resize until the end of an epoch, if the data requires that.
        final_save: Waits for the saves in progress before the ranks exit.
        snapshot_procedure: Takes a snapshot, and starts its checkpoint.
        stop: Runs the actions before and after the last snapshot of a stop.
        get_servers: Returns the connections to the gradient reduction servers, if the job has any.

    Attributes:
        next_step: The step after which the next regular coordination point follows. It starts at 0,
            so that a point follows the first step of each training.
    """

    def __init__(
        self,
        *,
        steps: StepTracker,
        keep_best: KeepBest,
        snapshotter: RankSnapshotter,
        resume_check: ResumeCheck,
        step_recorder: StepRecorder,
        guard: NumericalGuard,
        live_state: LiveState,
        epoch_restriction: EpochRestriction,
        final_save: FinalSave,
        snapshot_procedure: SnapshotProcedure,
        stop: StopSequence,
        get_servers: Callable[[], RankServers | None],
    ) -> None:
        self._steps = steps
        self._keep_best = keep_best
        self._snapshotter = snapshotter
        self._resume_check = resume_check
        self._step_recorder = step_recorder
        self._guard = guard
        self._live_state = live_state
        self._epoch_restriction = epoch_restriction
        self._final_save = final_save
        self._snapshot_procedure = snapshot_procedure
        self._stop = stop
        self._get_servers = get_servers
        self._planner = SavePlanner(snapshotter, guard)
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

        Args:
            locate: Returns the position of the loops, which a snapshot includes.
            reduced: The all-reduced measurements of this point.

        Raises:
            UsageError: If a resume test is due, but snapshots are not kept in memory.
        """
        measured = self._handle_events(reduced)
        if measured.non_finite_loss:
            self._guard.roll_back_if_non_finite(self._step)

        is_test_due = self._resume_check.is_test_due(self._step)
        postpone = self._planner.advance_wait(measured, is_test_due=is_test_due)
        plan = self._planner.plan(measured, postpone=postpone)
        self._step_recorder.configure(
            plan.digest_interval, has_accelerator=measured.has_accelerator
        )

        # A test restarts from a snapshot of this point, so it waits for a point that can be saved.
        starts_test = is_test_due and not postpone and not measured.incomplete_update
        self._execute(plan, locate, measured, starts_test=starts_test)
        self._steps.start_next_measurement()
        self.next_step = plan.next_coordination

    def conclude_resume_check_at_end(self, measured: Measurements) -> None:
        """Conclude the resume check if it has found a mismatch, or ends with the training."""
        if measured.resume_mismatch or self._resume_check.ends_with_loop(self._step):
            self.conclude_resume_check()

    def conclude_resume_check(self) -> None:
        """Publish whether the resume was exact.

        This is collective. If a resume test needs a replay first, this does not return.
        """
        if self._resume_check.conclude() is Conclusion.NEEDS_REPLAY:
            self._final_save.wait()
            self._resume_check.restart()

    def _handle_events(self, reduced: Measurements) -> Measurements:
        """Handle a mismatch, changed servers, a deferred resize and completed checkpoints.

        Returns:
            The measurements, with ``stop_requested`` set if a deferred resize can happen now, and
            with ``writing`` updated for the checkpoints that have completed.
        """
        if reduced.resume_mismatch:
            self.conclude_resume_check()
        servers = self._get_servers()
        if reduced.servers_changed and servers is not None:
            servers.agree()
        measured = self._epoch_restriction.advance(reduced)
        with self._steps.counter.saving():
            return self._snapshotter.advance_checkpoints(measured)

    def _execute(
        self, plan: schedule.SavePlan, locate: Locate, measured: Measurements, *, starts_test: bool
    ) -> None:
        """Take the snapshot that the plan or a resume test needs, and carry out a planned stop."""
        takes_snapshot = plan.snapshot or starts_test
        if takes_snapshot:
            # Wait for the device before `_stop.prepare` announces the final save. If a step hangs,
            # the agent can then still write the previous snapshot to storage.
            self._steps.queue.wait_for_current_stream()

        if plan.stop:
            if self._resume_check.awaits_verdict:
                self.conclude_resume_check()
            self._stop.prepare(plan, measured)
        if takes_snapshot:
            kind = SnapshotKind.PLANNED if plan.stop or starts_test else SnapshotKind.PERIODIC
            self._take_snapshot(locate, measured, kind, checkpoint=plan.checkpoint)
            self._update_resume_test(starts_test=starts_test)
        if plan.stop:
            self._stop.complete(plan, measured)

    def _take_snapshot(
        self, locate: Locate, measured: Measurements, kind: SnapshotKind, *, checkpoint: bool
    ) -> None:
        """Take a snapshot, with the metric of ``--keep-best`` if any rank has logged it."""
        evaluation = self._keep_best.take() if measured.evaluated else {}
        with self._steps.counter.saving():
            self._snapshot_procedure.take_snapshot(
                lambda: self._live_state.capture_and_validate(locate),
                checkpoint=checkpoint,
                evaluation=evaluation,
                kind=kind,
            )

    def _update_resume_test(self, *, starts_test: bool) -> None:
        """Start or restart a resume test from the snapshot that has just been taken."""
        if starts_test and not self._snapshotter.intervals.in_memory:
            raise UsageError(
                "--test-resume needs snapshots in memory",
                hint="raise --snapshot-memory, or omit the test",
            )
        # A test replays from the latest snapshot. If another snapshot is taken during a test, as
        # for a SIGTERM that the script then ignores, the test starts again from that snapshot.
        if starts_test or self._resume_check.is_testing:
            self._resume_check.start_test(self._step)
