"""Assembles a snapshot from the script's items and from reknit's own records."""

from __future__ import annotations

import dataclasses
import enum
import time
from collections.abc import Callable

import msgspec

from . import restorable_sizes
from .agent_inbox import AgentInbox
from .batch_planner import BatchPlanner
from .checkpoints.rank_checkpoints import Checkpoints, Wait
from .checks.checkpoint_record import CheckpointRecord
from .checks.guard import NumericalGuard
from .checks.loss_watcher import LossWatcher
from .checks.resume_check import ResumeCheck
from .checks.step_recorder import StepRecorder
from .group import Group
from .live_state import LiveState
from .snapshots.parts import Part
from .snapshotter import RankSnapshotter
from .step_tracker import StepTracker
from .trainings import RankState, Trainings


class SnapshotKind(enum.Enum):
    """Why a snapshot is taken, which determines whether a restart continues from it."""

    PERIODIC = enum.auto()
    # For a stop, a resume test or a Trainer's save. A restart must prefer it to the previous one.
    PLANNED = enum.auto()
    # The final state of a training, which a restart must also prefer.
    RESULT = enum.auto()
    # The same, but the code after the loop may use the variables of its last iteration. A restart
    # therefore prefers the previous snapshot, and repeats that iteration.
    RESULT_NEEDING_LAST_STEP = enum.auto()

    @property
    def is_result(self) -> bool:
        """Whether the snapshot is the final state of a training."""
        return self in (SnapshotKind.RESULT, SnapshotKind.RESULT_NEEDING_LAST_STEP)


@dataclasses.dataclass(frozen=True, kw_only=True)
class HeaderBuilder:
    """Collects reknit's own records for the header of a snapshot.

    Attributes:
        group: The ranks.
        trainings: Provides the record of the script's earlier trainings.
        losses: Provides the loss history.
        batch_planner: Provides the batch settings of each Trainer.
    """

    group: Group
    trainings: Trainings
    losses: LossWatcher
    batch_planner: BatchPlanner

    def build(
        self,
        kind: SnapshotKind,
        *,
        step: int,
        seconds_since_previous: float,
        inside_accumulation: bool,
    ) -> Part:
        """Return this rank's header. Only rank 0 stores the fields that describe the whole run."""
        header = Part(
            step=step,
            rank=self.group.rank,
            world_size=self.group.size,
            seconds_since_previous=seconds_since_previous,
            inside_accumulation=inside_accumulation,
            # The names of these flags are part of the stored format. `planned` makes a restart
            # prefer this snapshot, and `loop_ended` makes it repeat the last iteration instead.
            planned=kind in (SnapshotKind.PLANNED, SnapshotKind.RESULT),
            loop_ended=kind is SnapshotKind.RESULT_NEEDING_LAST_STEP,
            is_result=kind.is_result,
            losses=self.losses.history_to_save(),
        )
        if self.group.rank != 0:
            return header
        return msgspec.structs.replace(
            header,
            final_checkpoints=self.trainings.earlier,
            batch_plans=dict(self.batch_planner.plans),
            labels=self.trainings.labels.to_save(),
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class SnapshotProcedure:
    """Runs the steps of a snapshot that is due, and keeps no state between snapshots.

    It shortens the checkpoint queue, reads this rank's state, adds a header, passes both to the
    ``RankSnapshotter``, and notifies the checks that count from the latest snapshot.

    Attributes:
        group: The ranks.
        steps: Provides the current step, and detects failed collectives.
        headers: Builds the snapshot's header.
        snapshotter: Divides the state among the ranks, and stores it.
        resume_check: Provides the conditions under which the steps have run.
        step_recorder: Hashes the steps after a snapshot, so that a resume can be verified.
        guard: Rolls back to the latest stored snapshot after a numerical fault.
        checkpoints: Queues the snapshots that are being written to storage.
        live_state: Provides the items and their accumulation, and warns about unsaved parameters.
        inbox: Knows whether this node is leaving the job.
    """

    group: Group
    steps: StepTracker
    headers: HeaderBuilder
    snapshotter: RankSnapshotter
    resume_check: ResumeCheck
    step_recorder: StepRecorder
    guard: NumericalGuard
    checkpoints: Checkpoints
    live_state: LiveState
    inbox: AgentInbox

    def take_snapshot(
        self,
        read: Callable[[], RankState],
        *,
        checkpoint: bool,
        kind: SnapshotKind,
    ) -> None:
        """Take a snapshot. This is collective, and does not wait for the new checkpoint.

        Args:
            read: Returns this rank's state. It is called once, and its duration counts toward the
                cost of the snapshot. The tensors must not change until this method returns.
            checkpoint: Whether to also write the snapshot to storage.
            kind: Why the snapshot is taken.
        """
        self._shorten_checkpoint_queue(is_irreplaceable=kind.is_result)

        start_time = time.monotonic()
        state = read()
        # Warn only at the first snapshot, and only if training can continue from it.
        if not kind.is_result and not self.snapshotter.has_attempted_snapshot:
            self.live_state.report_unsaved_parameters(state.captured)
        header = self.headers.build(
            kind,
            step=self.steps.launched,
            seconds_since_previous=start_time - self.snapshotter.last_snapshot.time,
            inside_accumulation=self.live_state.is_accumulating,
        )
        contents = self.snapshotter.start_snapshot(self._annotate(state), header)
        # A failed collective, including one in a `state_dict()`, leaves wrong values in tensors.
        # The check must follow the read, and precede `store`, which replaces a good snapshot.
        self.steps.check_collectives()
        # The agent must know the usable world sizes before a restart can find this snapshot.
        restorable_sizes.report_snapshot(contents, self.live_state.items, self.group)

        self.snapshotter.store(
            contents,
            start_time=start_time,
            checkpoint=checkpoint,
            leaving=self.inbox.is_node_leaving,
        )
        self._notify_checks(checkpoint=checkpoint)

    def _shorten_checkpoint_queue(self, *, is_irreplaceable: bool) -> None:
        """Limit the memory of the queued checkpoints, each of which holds a snapshot.

        A later checkpoint cannot replace a final state. Such a state is queued even
        if the storage is busy, so the ranks first wait for the earlier checkpoints.
        """
        if is_irreplaceable:
            self.checkpoints.wait(Wait.UNTIL_STALLED)
        self.checkpoints.drop_superseded()

    def _notify_checks(self, *, checkpoint: bool) -> None:
        """Make the new snapshot the starting point of the step digests and of a rollback."""
        step = self.steps.launched
        self.step_recorder.on_snapshot(step)
        # `store` clears `in_memory` if the state does not fit, and then writes only checkpoints.
        is_stored = self.snapshotter.intervals.in_memory or checkpoint
        if is_stored:
            self.guard.on_snapshot(step)
        if checkpoint:
            self.step_recorder.on_checkpoint(
                CheckpointRecord(self.group, *self.checkpoints.watch_newest())
            )

    def _annotate(self, state: RankState) -> RankState:
        """Add the information that the checks need after a resume from this state."""
        description = self.guard.annotate(state.captured.description)
        description = msgspec.structs.replace(
            description, conditions=self.resume_check.conditions()
        )
        return state._replace(captured=dataclasses.replace(state.captured, description=description))
