"""Collects the measurements of a coordination point from all ranks."""

from __future__ import annotations

import time
from collections.abc import Callable

from reknit.config.child_process_env import WorkerContext

from .accumulation import declared_batch
from .agent_inbox import AgentInbox
from .batch_watcher import BatchWatcher
from .checkpoints.rank_checkpoints import Checkpoints
from .ddp.bucket_order import BucketOrders
from .ddp.reduction_servers import RankServers
from .declared.items import Items
from .declared.optimizer_steps import OptimizerSteps
from .group import Group
from .keep_best import KeepBest
from .live_state import LiveState
from .loss_watcher import LossWatcher
from .measurements import Measurements, ResizeWindow, pack, unpack
from .numerics.guard import NumericalGuard
from .snapshots.replicated import ReplicatedSnapshots
from .snapshotter import RankSnapshotter
from .step_tracker import StepTracker
from .stop_handshake import StopHandshake
from .verification.resume_check import ResumeCheck
from .verification.step_recorder import StepRecorder


class MeasurementCollector:
    """Reads this rank's components, and all-reduces the result.

    A *coordination point* is a step boundary at which the ranks decide whether to save or stop.
    Their local views differ: for example, only one node may have received a stop request. The
    all-reduce gives every rank the same ``Measurements``, so all ranks make the same decision.

    ``RankComponents`` owns the arguments of the constructor. It passes getters for the objects that
    it replaces when a training starts. All public methods except :meth:`set_resize_window` are
    collective.
    """

    def __init__(
        self,
        *,
        group: Group,
        steps: StepTracker,
        optimizer_steps: OptimizerSteps,
        bucket_orders: BucketOrders,
        keep_best: KeepBest,
        memory: ReplicatedSnapshots,
        checkpoints: Checkpoints,
        snapshotter: RankSnapshotter,
        losses: LossWatcher,
        resume_check: ResumeCheck,
        step_recorder: StepRecorder,
        guard: NumericalGuard,
        live_state: LiveState,
        inbox: AgentInbox,
        stop_handshake: StopHandshake,
        context: WorkerContext,
        get_items: Callable[[], Items],
        get_batches: Callable[[], BatchWatcher],
        get_servers: Callable[[], RankServers | None],
    ) -> None:
        self._group = group
        self._steps = steps
        self._optimizer_steps = optimizer_steps
        self._bucket_orders = bucket_orders
        self._keep_best = keep_best
        self._memory = memory
        self._checkpoints = checkpoints
        self._snapshotter = snapshotter
        self._losses = losses
        self._resume_check = resume_check
        self._step_recorder = step_recorder
        self._guard = guard
        self._live_state = live_state
        self._inbox = inbox
        self._stop_handshake = stop_handshake
        self._context = context
        self._get_items = get_items
        self._get_batches = get_batches
        self._get_servers = get_servers
        self._resize_window: Callable[[], ResizeWindow] = lambda: ResizeWindow.ALWAYS

    @property
    def _step(self) -> int:
        return self._steps.launched

    def set_resize_window(self, window: Callable[[], ResizeWindow]) -> None:
        """Register the function that returns when this rank's open loops allow a resize."""
        self._resize_window = window

    def measure_at_boundary(self, *, resumable: bool) -> Measurements:
        """Measure at a point inside a loop, where the ranks may take a snapshot."""
        self._checkpoints.continue_training()
        # This is collective, so it must not be skipped.
        postpone = self._bucket_orders.rebuild_or_postpone()
        return self.poll_and_measure(
            postpone=postpone or not resumable,
            has_unreduced_gradients=self._get_items().has_unreduced_gradients(),
        )

    def measure_at_end(self) -> Measurements:
        """Measure after the last step of a training."""
        self._steps.queue.wait_for_current_stream()
        self._checkpoints.continue_training()
        return self.poll_and_measure(postpone=True)

    def poll_and_measure(
        self, *, postpone: bool, has_unreduced_gradients: bool = False
    ) -> Measurements:
        """Handle the agent's messages, and return the combination of all ranks' measurements.

        Args:
            postpone: Whether this rank cannot take a regular snapshot at this point.
            has_unreduced_gradients: Whether Accelerate, DeepSpeed or FSDP2 is in the middle of a
                gradient accumulation, which also postpones the snapshot.
        """
        self._steps.queue.use(self._get_items().device())
        # A stop would have to wait for all queued steps. One of them remains, so that the device
        # stays busy.
        self._steps.queue.wait(remaining=1)
        self._poll_agent()

        local = self._measure_rank(
            postpone=postpone, has_unreduced_gradients=has_unreduced_gradients
        )
        measured = unpack(self._group.maximum(pack(local)))
        self._live_state.record_accumulation(on_any_rank=measured.accumulating)
        self._losses.select(measured.loss_priority)
        measured.check_steps_are_equal()
        return measured

    def _poll_agent(self) -> None:
        self._inbox.poll()
        servers = self._get_servers()
        for change in self._inbox.take_server_changes():
            if servers is not None:
                servers.pool.on_event(change.event)
        # The script may have replaced the SIGTERM handler.
        self._stop_handshake.announce(looping=True)

    def _measure_rank(self, *, postpone: bool, has_unreduced_gradients: bool) -> Measurements:
        servers = self._get_servers()
        now = time.monotonic()
        updates = self._optimizer_steps
        accumulating = has_unreduced_gradients
        if not accumulating:
            updates.observe(self._get_items(), self._step)
            accumulating = updates.is_accumulating(self._get_items(), self._step)
        expected_interval = self._get_batches().expected_iterations() if accumulating else 1
        has_node_range = self._context.min_nodes < self._context.max_nodes
        is_elastic = has_node_range or declared_batch() is not None
        return Measurements(
            step=self._step,
            lowest_step=self._step,
            must_postpone_save=postpone or has_unreduced_gradients,
            stop_requested=self._inbox.stop is not None,
            writing=self._checkpoints.is_writing(),
            step_seconds=self._steps.seconds_per_step(now),
            snapshot_seconds=self._snapshotter.expected_seconds + self._memory.replication_seconds,
            digest_seconds=self._step_recorder.seconds,
            since_snapshot=now - self._snapshotter.last_snapshot.time,
            since_checkpoint=now - self._snapshotter.last_checkpoint.time,
            servers_changed=servers is not None and servers.is_outdated,
            requested_step=self._inbox.requested_step,
            signaled=self._stop_handshake.sigterm.is_pending,
            resume_mismatch=self._resume_check.has_mismatch(),
            is_snapshot_pinned=self._resume_check.is_testing
            or self._guard.is_replaying(self._step),
            non_finite_loss=self._guard.needs_early_check(),
            loss_priority=self._losses.priority,
            evaluated=self._keep_best.is_pending,
            evaluated_on_all=self._keep_best.is_pending,
            saver_running=self._inbox.saver == "running",
            saver_succeeded=self._inbox.saver == "succeeded",
            has_accelerator=self._steps.queue.device is not None,
            accumulating=accumulating,
            update_step=updates.update_step,
            update_interval=max(updates.longest_interval, expected_interval),
            may_resize=is_elastic and self._snapshotter.intervals.in_memory,
            incomplete_update=self._get_batches().meter.is_unconfirmed,
            stop_timeout=self._stop_handshake.accumulation_timeout(now),
            resize_window=self._resize_window(),
            resize_deferred=self._inbox.is_resize_deferred,
        )
