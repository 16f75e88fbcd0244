"""Assembles a snapshot from the script's items and from reknit's own records."""

from __future__ import annotations

import dataclasses
import enum
import time
from collections.abc import Callable

import msgspec

from . import restorable_sizes, schedule
from .agent_inbox import AgentInbox
from .batch_planner import BatchPlanner
from .checkpoints.rank_checkpoints import Checkpoints
from .declared.items import Items
from .group import Group
from .keep_best import KeepBest
from .live_state import LiveState
from .loss_watcher import LossWatcher
from .numerics.guard import NumericalGuard
from .snapshots.parts import Part
from .snapshotter import RankSnapshotter
from .step_tracker import StepTracker
from .trainings import RankState, Trainings
from .verification.resume_check import ResumeCheck
from .verification.step_recorder import StepRecorder


class SnapshotKind(enum.Enum):
    """Why a snapshot is taken, which determines whether a restart continues from it."""

    PERIODIC = enum.auto()
    # For a stop or a resume test. A restart must prefer it to the previous snapshot.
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
class SnapshotProcedure:
    """Runs the steps of a snapshot that is due, and keeps no state between snapshots.

    It shortens the checkpoint queue, reads this rank's state, adds a header, passes both to the
    ``RankSnapshotter``, and notifies the checks that count from the latest snapshot.
    """

    group: Group
    steps: StepTracker
    trainings: Trainings
    snapshotter: RankSnapshotter
    losses: LossWatcher
    resume_check: ResumeCheck
    step_recorder: StepRecorder
    guard: NumericalGuard
    checkpoints: Checkpoints
    live_state: LiveState
    inbox: AgentInbox
    keep_best: KeepBest
    batch_planner: BatchPlanner

    def take_snapshot(
        self,
        items: Items,
        read: Callable[[], RankState],
        *,
        checkpoint: bool,
        evaluation: dict[str, float],
        kind: SnapshotKind,
    ) -> None:
        """Take a snapshot on all ranks.

        Args:
            items: The items of the current training.
            read: Returns this rank's state.
            checkpoint: Whether to also write the snapshot to storage.
            evaluation: The value of the metric of ``--keep-best`` for this state, by name.
            kind: Why the snapshot is taken.
        """
        # A later checkpoint cannot replace an evaluated or final state, so that state is queued
        # even if the storage is busy. Waiting first limits the snapshots in the queue's memory.
        if evaluation or kind.is_result:
            self.checkpoints.wait(schedule.Wait.UNTIL_STALLED)
        self.checkpoints.drop_superseded()

        start_time = time.monotonic()
        state = read()
        if not kind.is_result and not self.snapshotter.has_snapshot:
            self.live_state.report_unsaved_parameters(state.captured)
        header = self._header(start_time, evaluation, kind)
        contents = self.snapshotter.start_snapshot(self._annotate(state), header)
        # All ranks have now read their tensors, and `state_dict()` may have run further
        # collectives.
        self.steps.check_collectives()
        restorable_sizes.report_snapshot(contents, items, self.group)

        self.snapshotter.store(
            contents,
            start_time=start_time,
            checkpoint=checkpoint,
            evaluation=evaluation,
            leaving=self.inbox.is_node_leaving,
        )
        self._notify_checks(checkpoint=checkpoint)

    def _notify_checks(self, *, checkpoint: bool) -> None:
        step = self.steps.launched
        self.step_recorder.on_snapshot(step)
        # A state that did not fit in memory is stored only if it is also a checkpoint.
        is_stored = self.snapshotter.intervals.in_memory or checkpoint
        if is_stored:
            self.guard.on_snapshot(step)
        if checkpoint:
            self.step_recorder.on_checkpoint(self.checkpoints.create_record())

    def _header(self, start_time: float, evaluation: dict[str, float], kind: SnapshotKind) -> Part:
        header = Part(
            step=self.steps.launched,
            rank=self.group.rank,
            world_size=self.group.size,
            seconds_since_previous=start_time - self.snapshotter.last_snapshot.time,
            inside_accumulation=self.live_state.is_accumulating,
            planned=kind in (SnapshotKind.PLANNED, SnapshotKind.RESULT),
            loop_ended=kind is SnapshotKind.RESULT_NEEDING_LAST_STEP,
            is_result=kind.is_result,
            evaluation=evaluation.get(self.keep_best.metric),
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

    def _annotate(self, state: RankState) -> RankState:
        """Add the information that the checks need after a resume from this state."""
        description = self.guard.annotate(state.captured.description)
        description = msgspec.structs.replace(
            description, conditions=self.resume_check.conditions()
        )
        return state._replace(captured=dataclasses.replace(state.captured, description=description))
