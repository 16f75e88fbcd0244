"""Assembles a snapshot from the script's items and from reknit's own records."""

from __future__ import annotations

import dataclasses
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


@dataclasses.dataclass(frozen=True, kw_only=True)
class SnapshotBuilder:
    """Reads this rank's state, adds its header, and passes both to the ``RankSnapshotter``.

    The ``Coordinator`` decides when a snapshot is due.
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
        planned: bool,
        is_result: bool = False,
    ) -> None:
        """Take a snapshot on all ranks.

        Args:
            items: The items of the current training.
            read: Returns this rank's state.
            checkpoint: Whether to also write the snapshot to storage.
            evaluation: The value of the metric of ``--keep-best`` for this state, by name.
            planned: Whether a restart must prefer this snapshot to the previous one.
            is_result: Whether this is the final state of a training.
        """
        if evaluation or is_result:
            self.checkpoints.wait(schedule.Wait.UNTIL_STALLED)
        self.checkpoints.drop_superseded()

        start_time = time.monotonic()
        state = read()
        if not is_result and not self.snapshotter.has_snapshot:
            self.live_state.report_unsaved_parameters(state.captured)
        header = self._header(start_time, evaluation, planned=planned, is_result=is_result)
        contents = self.snapshotter.divide(self._annotate(state), header)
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
        self.step_recorder.snapshot_step = self.steps.launched
        if self.snapshotter.intervals.in_memory or checkpoint:
            self.guard.good_step = self.steps.launched
        if checkpoint:
            self.step_recorder.checkpoint_record = self.checkpoints.create_record()

    def _header(
        self, start_time: float, evaluation: dict[str, float], *, planned: bool, is_result: bool
    ) -> Part:
        header = Part(
            step=self.steps.launched,
            rank=self.group.rank,
            world_size=self.group.size,
            seconds_since_previous=start_time - self.snapshotter.last_snapshot.time,
            inside_accumulation=self.live_state.is_accumulating,
            planned=planned,
            loop_ended=is_result and not planned,
            is_result=is_result,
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
