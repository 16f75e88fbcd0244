"""Creates and connects the objects with which one rank saves and restores its state.

The objects form layers, each of which receives the earlier layers that it uses. Add a new component
to the first layer in which its arguments exist. Constructors may run collectives, so all ranks must
create the same components in the same order.
"""

from __future__ import annotations

import socket
from collections.abc import Callable

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.process import agent_channel

from .agent_inbox import AgentInbox
from .batch_planner import BatchPlanner
from .checkpoints.rank_checkpoints import Checkpoints
from .checks.guard import NumericalGuard
from .checks.loss_watcher import LossWatcher
from .checks.resume_check import ResumeCheck
from .checks.step_recorder import StepRecorder
from .epoch_restriction import EpochRestriction
from .final_save import FinalSave
from .group import Group
from .history_requests import HistoryRequests
from .items.items import Items
from .items.optimizer_steps import OptimizerSteps
from .live_state import LiveState
from .milestones import Milestones
from .snapshots.replicated import ReplicatedSnapshots
from .snapshotter import RankSnapshotter
from .state_search import StateSearch
from .step_tracker import StepTracker
from .stop_handshake import StopHandshake
from .trainings import Trainings


class CoreLayer:
    """The process group, the counters, and the agent's description of the run.

    The constructor is collective: it creates the group, and applies the history requests.

    Attributes:
        attached: The agent's description of the run. Its ``reached_step`` is the highest number of
            steps that a rank has completed before this restart.
    """

    def __init__(
        self, agent: socket.socket, on_step_completed: Callable[[int], None], *, is_trainer: bool
    ) -> None:
        self.agent = agent
        self.context = from_env(WORKER, WorkerContext)
        self.group = Group()
        self.steps = StepTracker(on_step_completed)
        self.trainings = Trainings(self.group, self.context)
        self.optimizer_steps = OptimizerSteps()

        reply = agent_channel.attach(agent, self.steps.counter.descriptor)
        self.milestones = self._create_milestones(reply)
        # Requests to roll back or to skip steps change what the agent has replied about the run.
        requests = HistoryRequests(self.group, agent, reply, self.context, is_trainer=is_trainer)
        self.attached = requests.apply()
        self.milestones.set_reached(self.attached.reached_step)

    def _create_milestones(self, reply: agent_channel.Attached) -> Milestones:
        """Create the reporter of the restart's phases, and report the end of the setup."""
        reporter = self.agent if self.group.rank == 0 else None
        milestones = Milestones(reporter, reply, self.context.run, self.steps.counter.descriptor)
        milestones.setup_completed()
        return milestones


class StorageLayer:
    """The components that write and find snapshots and checkpoints.

    The constructor is collective, because that of ``ReplicatedSnapshots`` is.

    Attributes:
        memory: The snapshots in host memory, and their replicas on other nodes.
    """

    def __init__(self, core: CoreLayer) -> None:
        attached = core.attached
        self.memory = ReplicatedSnapshots(core.group, core.agent, attached, core.context)
        peers = agent_channel.Peers(attached.generation, self.memory.addresses)
        agent_channel.send(core.agent, peers)

        self.checkpoints = Checkpoints(
            core.group,
            core.agent,
            core.context,
            attached.event_log,
            announced=attached.latest_checkpoint,
        )
        self.snapshotter = RankSnapshotter(
            core.group, attached, self.memory, self.checkpoints, core.steps.counter
        )
        announced_step = None
        if attached.latest_checkpoint is not None:
            _generation, announced_step = attached.latest_checkpoint
        self.search = StateSearch(
            core.group,
            core.context,
            self.memory,
            self.checkpoints.finder,
            core.trainings,
            announced_step=announced_step,
        )
        self.batch_planner = BatchPlanner(core.group, self.search.find_header)


class StoppingLayer:
    """The components that save the state before a stop, a resize or a rollback."""

    def __init__(self, core: CoreLayer, storage: StorageLayer) -> None:
        self.inbox = AgentInbox(core.agent, storage.checkpoints)
        self.epoch_restriction = EpochRestriction(core.group, core.agent, self.inbox)
        self.stop_handshake = StopHandshake(core.agent, self.inbox, grace=core.context.grace)
        self.final_save = FinalSave(
            core.group,
            core.agent,
            inbox=self.inbox,
            memory=storage.memory,
            checkpoints=storage.checkpoints,
            counter=core.steps.counter,
        )


class ChecksLayer:
    """The components that detect loss spikes, inexact resumes and numerical faults.

    ``live_state`` belongs here because it passes each captured state through the numerical guard.
    """

    def __init__(self, core: CoreLayer, storage: StorageLayer, stopping: StoppingLayer) -> None:
        attached = core.attached
        self.losses = LossWatcher(
            core.agent,
            core.context.run,
            rank=core.group.rank,
            size=core.group.size,
            find_checkpoint=storage.checkpoints.finder.latest_step_up_to,
        )
        self.losses.subscribe()
        self.resume_check = ResumeCheck(Items({}), core.group, core.agent, attached, core.context)
        self.step_recorder = StepRecorder(
            self.resume_check, storage.memory, core.steps.queue, rank=core.group.rank
        )

        self.guard: NumericalGuard = NumericalGuard(
            core.group,
            core.agent,
            attached,
            confirm_reads=core.steps.check_collectives,
            before_rollback=lambda: stopping.final_save.prepare_rollback(
                self._discard_suspect_steps
            ),
        )
        self.live_state = LiveState(
            core.group,
            core.steps,
            self.guard,
            labels=core.trainings.labels,
            optimizer_steps=core.optimizer_steps,
            is_new_run=attached.reached_step == 0,
        )

    def set_items(self, items: Items) -> None:
        """Continue with the items of another training."""
        self.resume_check.set_items(items)
        self.step_recorder.set_items(items)
        self.live_state.set_items(items)

    def _discard_suspect_steps(self) -> None:
        self.step_recorder.discard_after(self.guard.good_step)
