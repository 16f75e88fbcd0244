"""Starts a training from a snapshot, from a checkpoint, or from the beginning."""

from __future__ import annotations

import dataclasses

from reknit._utils.formatting import format_count
from reknit.config.child_process_env import WorkerContext

from . import restorable_sizes
from .checks.checkpoint_record import read_trace
from .checks.guard import NumericalGuard
from .checks.loss_watcher import LossWatcher
from .checks.resume_check import ResumeCheck
from .checks.step_recorder import StepRecorder
from .group import Group
from .items.items import Items
from .items.optimizer_steps import OptimizerSteps
from .milestones import Milestones
from .snapshots.parts import PartCopy
from .snapshots.replicated import ReplicatedSnapshots
from .snapshots.saved import SavedState
from .snapshotter import RankSnapshotter
from .state_search import FromCheckpoint, FromFinishedTraining, FromSnapshot, StateSearch
from .step_tracker import StepTracker


@dataclasses.dataclass(frozen=True, kw_only=True)
class TrainingStarter:
    """Finds the saved state of a training, and moves this rank's counters and checks to its step.

    It does not load the saved items. The loops do that when they reach the saved position.

    Attributes:
        context: This rank's configuration.
        group: The ranks.
        steps: Counts the steps across all trainings of the script.
        search: Finds and verifies the saved state.
        memory: Holds the snapshots. Those in ``inherited`` were taken before the restart.
        snapshotter: Schedules the next snapshot and checkpoint.
        losses: Continues the saved loss history.
        resume_check: Compares the repeated steps with a *trace*, which has their hashes from before
            the restart. A resize changes the results, so the check then receives an empty trace.
        step_recorder: Records the trace for the next restart.
        guard: Rolls back to the latest good step after a numerical fault.
        milestones: Knows the highest step before the restart.
        optimizer_steps: Counts the steps of a gradient accumulation.
    """

    context: WorkerContext
    group: Group
    steps: StepTracker
    search: StateSearch
    memory: ReplicatedSnapshots
    snapshotter: RankSnapshotter
    losses: LossWatcher
    resume_check: ResumeCheck
    step_recorder: StepRecorder
    guard: NumericalGuard
    milestones: Milestones
    optimizer_steps: OptimizerSteps

    def start(self, items: Items) -> SavedState | None:
        """Return the state to resume from, or ``None`` if the run starts from the beginning.

        This is collective. The caller must close the state. If the state needs another world size,
        this does not return, and the agent ends the process.
        """
        # The search may prefer an older snapshot, so that repeated steps can verify the resume.
        # Both flags limit that repetition.
        result = self.search.find_or_skip_training(
            items,
            fixed_interval=self.snapshotter.intervals.snapshot_steps is not None,
            is_rollback=self.guard.replay is not None,
        )
        if result is None:
            self._start_from_beginning()
            return None

        restorable_sizes.enforce_saved(result.saved, items, self.group)
        match result:
            case FromFinishedTraining(saved):
                # A later training had started before the restart. This training therefore runs no
                # steps, and needs neither a schedule nor checks.
                self.losses.restore(saved.losses)
                self.steps.skip_to(saved.step)
            case FromSnapshot(saved, copies):
                self._resume_from_snapshot(saved, copies)
            case FromCheckpoint(saved, directory):
                self._resume_from_checkpoint(saved, directory)
        return result.saved

    def _start_from_beginning(self) -> None:
        self.resume_check.start(None, {})  # There is neither a saved state nor a trace.
        if self.memory.inherited.copies:
            self.group.report(
                "warning: no complete snapshot or checkpoint exists, so training starts again"
            )
        self.group.report(
            "State is saved to memory, so a failure costs only the steps since the latest snapshot"
        )
        self._start_at(self.steps.launched)  # The count includes the steps of earlier trainings.

    def _resume_from_checkpoint(self, saved: SavedState, directory: str) -> None:
        self._resume(saved)
        trace = {} if saved.resized else read_trace(self.context, directory, self.group)
        self.resume_check.start(saved, trace)
        self.group.report(f"resuming after step {saved.step} from checkpoint {directory}")

    def _resume_from_snapshot(self, saved: SavedState, copies: list[PartCopy]) -> None:
        """Resume from memory. ``copies`` has one copy of each saved rank's part, in rank order."""
        part = copies[0].part
        self.memory.mark_resumed(part.snapshot)
        self.steps.counter.store_snapshot_step(saved.step)
        self._resume(saved)
        # This must follow `_resume`, which counts the next checkpoint from the snapshot's step.
        self.snapshotter.continue_checkpoint_schedule()

        reached = self.memory.inherited.last_step_since(part.snapshot)
        self.milestones.set_reached(max(self.milestones.reached, reached))
        repeated = format_count(self.milestones.reached - saved.step, "completed step")
        self.group.report(f"resuming after step {saved.step} from memory, repeating {repeated}")

        trace = {} if saved.resized else self.memory.inherited.read_digests(copies[self.group.rank])
        self.resume_check.start(saved, trace)

    def _resume(self, saved: SavedState) -> None:
        self.losses.restore(saved.losses)
        self._start_at(saved.step)
        self.guard.resume(saved.description)

    def _start_at(self, step: int) -> None:
        """Make all components count from ``step``, as if a snapshot had just been taken there."""
        self.steps.start_at(step)
        self.snapshotter.start_at(step)
        self.step_recorder.on_snapshot(step)
        self.guard.on_snapshot(step)
        self.optimizer_steps.start_at(step)
