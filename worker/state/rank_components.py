"""Creates and connects the objects with which one rank saves and restores its state."""

from __future__ import annotations

import socket

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.process import agent_channel

from . import schedule
from .agent_inbox import AgentInbox
from .batch_planner import BatchPlanner
from .batch_watcher import BatchWatcher
from .checkpoints.rank_checkpoints import Checkpoints
from .coordination_points import CoordinationPoints
from .ddp.bucket_order import BucketOrders
from .ddp.ordered_reduction import OrderedHooks
from .ddp.reduction_servers import RankServers
from .ddp.server_setup import connect_servers
from .declared.items import Items
from .declared.optimizer_steps import OptimizerSteps
from .epoch_restriction import EpochRestriction
from .final_save import FinalSave
from .group import Group
from .history_requests import HistoryRequests
from .keep_best import KeepBest
from .live_state import LiveState
from .loss_watcher import LossWatcher
from .measurement_collector import MeasurementCollector
from .measurement_readers import AccumulationReader, CheckReader, Readers, RequestReader, SaveReader
from .milestones import Milestones
from .numerics.guard import NumericalGuard
from .result_saver import ResultSaver
from .snapshot_procedure import SnapshotProcedure
from .snapshots.replicated import ReplicatedSnapshots
from .snapshotter import RankSnapshotter
from .state_search import StateSearch
from .step_tracker import StepTracker
from .stop_handshake import StopHandshake
from .stop_sequence import StopSequence
from .training_starter import TrainingStarter
from .trainings import Trainings
from .verification.resume_check import ResumeCheck
from .verification.step_recorder import StepRecorder


class RankComponents:
    """The long-lived objects that ``Coordinator`` operates.

    The constructor is collective. It creates the objects in layers, each of which uses only the
    earlier ones: the counters, the storage, the checks, the stop handling, the objects that start a
    training and take its snapshots, and finally those that run the coordination points.

    All ranks must keep this order, because several components communicate in their constructors.
    Add a new component to the first layer in which its arguments exist.

    Only ``items``, ``batches`` and ``servers`` are ever replaced. A component that needs one of
    them must either receive a getter, or be updated in :meth:`switch_items`.

    Args:
        agent: The socket to the agent.
        is_trainer: Whether a Trainer runs the script's first training.
    """

    def __init__(self, agent: socket.socket, *, is_trainer: bool) -> None:
        self.agent = agent
        self.context = from_env(WORKER, WorkerContext)
        # The items of the current training, which are empty between trainings.
        self.items = Items({})
        # The reduction servers, if the job has any and `connect_servers` has been called.
        self.servers: RankServers | None = None
        self.group = Group()
        # The callback uses later layers, which is safe because no step runs during construction.
        self.steps = StepTracker(self._on_step_completed)
        self.trainings = Trainings(self.group, self.context)
        self.optimizer_steps = OptimizerSteps()
        self.batches = BatchWatcher(self.items, self.optimizer_steps, self.group)
        self.bucket_orders = BucketOrders(self.items, self.group.report)
        self.keep_best = KeepBest(self.context.keep_best, self.group)

        reply = agent_channel.attach(agent, self.steps.counter.descriptor)
        self.milestones = self._create_milestones(reply)
        # Requests to roll back or to skip steps change what the agent has replied about the run.
        requests = HistoryRequests(self.group, agent, reply, self.context, is_trainer=is_trainer)
        self.attached = requests.apply()
        self.milestones.set_reached(self.attached.reached_step)

        self._init_storage()
        self._init_checks()
        self._init_stopping()
        self._init_start_and_snapshots()
        self._init_coordination()

    def switch_items(self, items: Items) -> None:
        """Continue with the items of another training. This is not collective.

        It replaces ``batches``, so callers must not retain that object across trainings.
        """
        self.items = items
        self.optimizer_steps.search_again()
        self.batches = BatchWatcher(items, self.optimizer_steps, self.group)
        self.resume_check.set_items(items)
        self.step_recorder.set_items(items)
        self.live_state.use(items)
        self.bucket_orders.use(items)

    def connect_servers(self, hooks: OrderedHooks) -> None:
        """Connect the hooks to the job's reduction servers, if it has any."""
        self.servers = connect_servers(hooks, self.context, self.group, self.agent, self.attached)

    def _create_milestones(self, reply: agent_channel.Attached) -> Milestones:
        """Create the reporter of the restart's phases, and report the end of the setup."""
        reporter = self.agent if self.group.rank == 0 else None
        milestones = Milestones(reporter, reply, self.context.run, self.steps.counter.descriptor)
        milestones.setup_completed()
        return milestones

    def _init_storage(self) -> None:
        """Create the components that write and find snapshots and checkpoints."""
        attached = self.attached
        self.memory = ReplicatedSnapshots(self.group, self.agent, attached, self.context)
        peers = agent_channel.Peers(attached.generation, self.memory.addresses)
        agent_channel.send(self.agent, peers)

        self.checkpoints = Checkpoints(
            self.group,
            self.agent,
            self.context,
            attached.event_log,
            announced=attached.latest_checkpoint,
        )
        self.snapshotter = RankSnapshotter(
            self.group, attached, self.memory, self.checkpoints, self.steps.counter
        )
        announced_step = None
        if attached.latest_checkpoint is not None:
            _generation, announced_step = attached.latest_checkpoint
        self.search = StateSearch(
            self.group,
            self.context,
            self.memory,
            self.checkpoints.finder,
            self.trainings,
            announced_step=announced_step,
        )
        self.batch_planner = BatchPlanner(self.group, self.search.find_header)

    def _init_checks(self) -> None:
        """Create the components that detect loss spikes, inexact resumes and numerical faults."""
        attached = self.attached
        self.losses = LossWatcher(
            self.agent,
            self.context.run,
            rank=self.group.rank,
            size=self.group.size,
            find_checkpoint=self.checkpoints.finder.latest_step_up_to,
        )
        self.losses.subscribe()
        self.resume_check = ResumeCheck(self.items, self.group, self.agent, attached, self.context)
        self.step_recorder = StepRecorder(
            self.resume_check, self.memory, self.steps.queue, rank=self.group.rank
        )
        self.guard = NumericalGuard(
            self.group,
            self.agent,
            attached,
            confirm_reads=self.steps.check_collectives,
            # This uses `final_save` of the next layer, but runs only once a training has started.
            before_rollback=self._prepare_rollback,
        )
        self.live_state = LiveState(
            self.group,
            self.steps,
            self.guard,
            labels=self.trainings.labels,
            optimizer_steps=self.optimizer_steps,
            is_new_run=attached.reached_step == 0,
        )

    def _init_stopping(self) -> None:
        """Create the components that save the state before a stop or a resize."""
        self.inbox = AgentInbox(self.agent, self.checkpoints)
        self.epoch_restriction = EpochRestriction(self.group, self.agent, self.inbox)
        self.stop_handshake = StopHandshake(self.agent, self.inbox, grace=self.context.grace)
        self.final_save = FinalSave(
            self.group,
            self.agent,
            inbox=self.inbox,
            memory=self.memory,
            checkpoints=self.checkpoints,
            counter=self.steps.counter,
        )

    def _init_start_and_snapshots(self) -> None:
        """Create the components that start a training and assemble its snapshots."""
        self.starter = TrainingStarter(
            context=self.context,
            group=self.group,
            steps=self.steps,
            trainings=self.trainings,
            search=self.search,
            memory=self.memory,
            snapshotter=self.snapshotter,
            losses=self.losses,
            resume_check=self.resume_check,
            step_recorder=self.step_recorder,
            guard=self.guard,
            milestones=self.milestones,
            optimizer_steps=self.optimizer_steps,
        )
        self.snapshot_procedure = SnapshotProcedure(
            group=self.group,
            steps=self.steps,
            trainings=self.trainings,
            snapshotter=self.snapshotter,
            losses=self.losses,
            resume_check=self.resume_check,
            step_recorder=self.step_recorder,
            guard=self.guard,
            checkpoints=self.checkpoints,
            live_state=self.live_state,
            inbox=self.inbox,
            keep_best=self.keep_best,
            batch_planner=self.batch_planner,
        )

    def _init_coordination(self) -> None:
        """Create the components that run the coordination points and save a training's result.

        They receive getters for the attributes that are replaced when a training starts.
        """
        stop = StopSequence(
            group=self.group,
            snapshotter=self.snapshotter,
            step_recorder=self.step_recorder,
            final_save=self.final_save,
            stop_handshake=self.stop_handshake,
        )
        self.points = CoordinationPoints(
            steps=self.steps,
            keep_best=self.keep_best,
            snapshotter=self.snapshotter,
            resume_check=self.resume_check,
            step_recorder=self.step_recorder,
            guard=self.guard,
            live_state=self.live_state,
            epoch_restriction=self.epoch_restriction,
            final_save=self.final_save,
            snapshot_procedure=self.snapshot_procedure,
            stop=stop,
            get_items=lambda: self.items,
            get_servers=lambda: self.servers,
        )
        self.collector = MeasurementCollector(
            group=self.group,
            steps=self.steps,
            readers=self._create_readers(),
            bucket_orders=self.bucket_orders,
            checkpoints=self.checkpoints,
            live_state=self.live_state,
            losses=self.losses,
            get_items=lambda: self.items,
        )
        self.results = ResultSaver(
            group=self.group,
            steps=self.steps,
            trainings=self.trainings,
            keep_best=self.keep_best,
            memory=self.memory,
            checkpoints=self.checkpoints,
            snapshotter=self.snapshotter,
            resume_check=self.resume_check,
            guard=self.guard,
            live_state=self.live_state,
            final_save=self.final_save,
            snapshot_procedure=self.snapshot_procedure,
            context=self.context,
            collector=self.collector,
            points=self.points,
            get_items=lambda: self.items,
        )

    def _create_readers(self) -> Readers:
        return Readers(
            saves=SaveReader(
                snapshotter=self.snapshotter,
                memory=self.memory,
                checkpoints=self.checkpoints,
                keep_best=self.keep_best,
                has_node_range=self.context.min_nodes < self.context.max_nodes,
            ),
            requests=RequestReader(
                inbox=self.inbox,
                stop_handshake=self.stop_handshake,
                get_servers=lambda: self.servers,
            ),
            checks=CheckReader(
                resume_check=self.resume_check,
                step_recorder=self.step_recorder,
                guard=self.guard,
                losses=self.losses,
            ),
            accumulation=AccumulationReader(
                optimizer_steps=self.optimizer_steps, get_batches=lambda: self.batches
            ),
        )

    def _on_step_completed(self, step: int) -> None:
        """Record a step that the device has completed, so that a restart knows how far it got."""
        self.milestones.step_completed(step)
        self.memory.record(step, digests=None)

    def _prepare_rollback(self) -> None:
        """Secure the latest good state, and discard the digests of the suspect steps after it.

        This ends with a barrier, so that no rank is killed before all ranks have finished.
        """
        self.memory.discard_digests()
        with self.steps.counter.saving():
            self.memory.wait_for_replication()
            self.checkpoints.wait(schedule.Wait.UNTIL_STALLED)
            self.step_recorder.discard_after(self.guard.good_step)
        self.final_save.end(is_saved=False)
        self.group.exit_barrier()
