"""Builds a rank's procedures for saving and restoring from the components in ``rank_layers``.

Constructors may run collectives, so all ranks must create the same objects in the same order.
"""

from __future__ import annotations

import socket

from .batch_watcher import BatchWatcher
from .coordination_points import CoordinationPoints
from .items.bucket_order import BucketOrders
from .items.items import Items
from .measurement_collector import MeasurementCollector
from .measurement_readers import AccumulationReader, CheckReader, Readers, RequestReader, SaveReader
from .rank_layers import ChecksLayer, CoreLayer, StoppingLayer, StorageLayer
from .result_saver import ResultSaver
from .result_writer import ResultWriter
from .resume_check_procedure import ResumeCheckProcedure
from .save_executor import SaveExecutor
from .snapshot_procedure import HeaderBuilder, SnapshotProcedure
from .stop_sequence import StopSequence
from .training_starter import TrainingStarter


class RankComponents:
    """The layers, and the procedures across them that ``Coordinator`` runs.

    The constructor is collective. Only ``items`` and ``batches`` are ever replaced.
    Each component that keeps the items has a ``set_items`` method, which :meth:`set_items` calls.
    Components access ``batches`` through a getter.

    Args:
        agent: The socket to the agent.
        is_trainer: Whether a Trainer runs the script's first training.

    Attributes:
        starter: Finds the saved state when a training starts.
        collector: All-reduces the ranks' measurements after a step, about once per second.
        points: Decides from those measurements whether the ranks save or stop.
        resume_checks: Starts resume tests, and publishes whether a resume was exact.
        results: Checks and saves the state when a training ends.
    """

    def __init__(self, agent: socket.socket, *, is_trainer: bool) -> None:
        # The callback uses `storage`, which is safe because no step runs during construction.
        self.core = CoreLayer(agent, self._on_step_completed, is_trainer=is_trainer)
        self.storage = StorageLayer(self.core)
        self.stopping = StoppingLayer(self.core, self.storage)
        self.checks = ChecksLayer(self.core, self.storage, self.stopping)

        # The items of the current training, which are empty between trainings.
        self.items = Items({})
        self.batches = BatchWatcher(self.items, self.core.optimizer_steps, self.core.group)
        self.bucket_orders = BucketOrders(self.items, self.core.group.report)

        self.starter = self._create_starter()
        procedure = self._create_snapshot_procedure()
        self.resume_checks = ResumeCheckProcedure(
            steps=self.core.steps,
            resume_check=self.checks.resume_check,
            snapshotter=self.storage.snapshotter,
            final_save=self.stopping.final_save,
        )
        self.points = self._create_points(procedure)
        self.collector = self._create_collector()
        self.results = self._create_result_saver(procedure, self.collector)

    def set_items(self, items: Items) -> None:
        """Continue with the items of another training. This is not collective.

        It replaces ``batches``, so callers must not retain that object across trainings.
        """
        self.items = items
        self.core.optimizer_steps.search_again()
        self.batches = BatchWatcher(items, self.core.optimizer_steps, self.core.group)
        self.checks.set_items(items)
        self.bucket_orders.set_items(items)

    def _create_starter(self) -> TrainingStarter:
        return TrainingStarter(
            context=self.core.context,
            group=self.core.group,
            steps=self.core.steps,
            search=self.storage.search,
            memory=self.storage.memory,
            snapshotter=self.storage.snapshotter,
            losses=self.checks.losses,
            resume_check=self.checks.resume_check,
            step_recorder=self.checks.step_recorder,
            guard=self.checks.guard,
            milestones=self.core.milestones,
            optimizer_steps=self.core.optimizer_steps,
        )

    def _create_snapshot_procedure(self) -> SnapshotProcedure:
        headers = HeaderBuilder(
            group=self.core.group,
            trainings=self.core.trainings,
            losses=self.checks.losses,
            batch_planner=self.storage.batch_planner,
        )
        return SnapshotProcedure(
            group=self.core.group,
            steps=self.core.steps,
            headers=headers,
            snapshotter=self.storage.snapshotter,
            resume_check=self.checks.resume_check,
            step_recorder=self.checks.step_recorder,
            guard=self.checks.guard,
            checkpoints=self.storage.checkpoints,
            live_state=self.checks.live_state,
            inbox=self.stopping.inbox,
        )

    def _create_points(self, procedure: SnapshotProcedure) -> CoordinationPoints:
        stop = StopSequence(
            group=self.core.group,
            snapshotter=self.storage.snapshotter,
            step_recorder=self.checks.step_recorder,
            final_save=self.stopping.final_save,
            stop_handshake=self.stopping.stop_handshake,
        )
        executor = SaveExecutor(
            steps=self.core.steps,
            live_state=self.checks.live_state,
            snapshot_procedure=procedure,
            resume_checks=self.resume_checks,
            stop=stop,
        )
        return CoordinationPoints(
            steps=self.core.steps,
            snapshotter=self.storage.snapshotter,
            resume_checks=self.resume_checks,
            step_recorder=self.checks.step_recorder,
            guard=self.checks.guard,
            epoch_restriction=self.stopping.epoch_restriction,
            executor=executor,
        )

    def _create_collector(self) -> MeasurementCollector:
        return MeasurementCollector(
            group=self.core.group,
            steps=self.core.steps,
            readers=self._create_readers(),
            bucket_orders=self.bucket_orders,
            checkpoints=self.storage.checkpoints,
            live_state=self.checks.live_state,
            losses=self.checks.losses,
        )

    def _create_result_saver(
        self,
        procedure: SnapshotProcedure,
        collector: MeasurementCollector,
    ) -> ResultSaver:
        writer = ResultWriter(
            group=self.core.group,
            steps=self.core.steps,
            trainings=self.core.trainings,
            memory=self.storage.memory,
            checkpoints=self.storage.checkpoints,
            snapshotter=self.storage.snapshotter,
            final_save=self.stopping.final_save,
            snapshot_procedure=procedure,
            checkpoint_dir=self.core.context.checkpoint_dir,
        )
        return ResultSaver(
            steps=self.core.steps,
            trainings=self.core.trainings,
            guard=self.checks.guard,
            live_state=self.checks.live_state,
            collector=collector,
            conclude_resume_check_if_due=self.resume_checks.conclude_at_end,
            writer=writer,
        )

    def _create_readers(self) -> Readers:
        return Readers(
            saves=SaveReader(
                snapshotter=self.storage.snapshotter,
                memory=self.storage.memory,
                checkpoints=self.storage.checkpoints,
                has_node_range=self.core.context.min_nodes < self.core.context.max_nodes,
            ),
            requests=RequestReader(
                inbox=self.stopping.inbox,
                stop_handshake=self.stopping.stop_handshake,
            ),
            checks=CheckReader(
                resume_check=self.checks.resume_check,
                step_recorder=self.checks.step_recorder,
                guard=self.checks.guard,
                losses=self.checks.losses,
            ),
            accumulation=AccumulationReader(
                optimizer_steps=self.core.optimizer_steps, get_batches=lambda: self.batches
            ),
        )

    def _on_step_completed(self, step: int) -> None:
        """Record a step that the device has completed, so that a restart knows how far it got."""
        self.core.milestones.step_completed(step)
        self.storage.memory.record(step, digests=None)
