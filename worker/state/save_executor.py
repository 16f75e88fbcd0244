"""Takes the snapshot and performs the stop that the ranks have planned after a step."""

from __future__ import annotations

import dataclasses

from . import schedule
from .live_state import LiveState, Locate
from .measurements import Measurements
from .resume_check_procedure import ResumeCheckProcedure
from .snapshot_procedure import SnapshotKind, SnapshotProcedure
from .step_tracker import StepTracker
from .stop_sequence import StopSequence


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SaveExecutor:
    """Executes a ``SavePlan`` on one rank.

    Attributes:
        steps: Separates the time for saving from the time for training.
        live_state: Reads the state from the script's objects.
        snapshot_procedure: Takes a snapshot, and starts its checkpoint.
        resume_checks: Starts a resume test (``--test-resume``) from a snapshot.
        stop: Runs the actions before and after the last snapshot of a stop.
    """

    steps: StepTracker
    live_state: LiveState
    snapshot_procedure: SnapshotProcedure
    resume_checks: ResumeCheckProcedure
    stop: StopSequence

    def execute(
        self, plan: schedule.SavePlan, locate: Locate, measured: Measurements, *, starts_test: bool
    ) -> None:
        """Take the snapshot that the plan or a resume test needs, and carry out a planned stop.

        This is collective. A test and a stop at the same point share one snapshot, and the test
        continues only if the script keeps training after the stop signal.
        """
        takes_snapshot = plan.snapshot or starts_test
        if takes_snapshot:
            # Wait for the device before `stop.prepare` announces the final save. If a step hangs,
            # the agent can then still write the previous snapshot to storage.
            self.steps.queue.wait_for_current_stream()

        if plan.stop:
            self.resume_checks.conclude_before_stop()
            self.stop.prepare(plan, measured)
        if takes_snapshot:
            is_planned = plan.stop or starts_test or measured.trainer_saved
            kind = SnapshotKind.PLANNED if is_planned else SnapshotKind.PERIODIC
            with self.steps.counter.saving():
                self.snapshot_procedure.take_snapshot(
                    lambda: self.live_state.capture_and_validate(locate),
                    checkpoint=plan.checkpoint,
                    kind=kind,
                )
            self.resume_checks.on_snapshot(starts_test=starts_test)
        if plan.stop:
            self.stop.complete(plan, measured)
