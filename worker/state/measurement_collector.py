"""Collects the measurements of a coordination point from all ranks."""

from __future__ import annotations

import time
from collections.abc import Callable

from .accumulation import declared_batch
from .measurements import Measurements, ResizeWindow, pack, unpack
from .rank_components import RankComponents


class MeasurementCollector:
    """Reads this rank's components, and all-reduces the result.

    All public methods except :meth:`set_resize_window` are collective.
    """

    def __init__(self, components: RankComponents) -> None:
        self._components = components
        self._resize_window: Callable[[], ResizeWindow] = lambda: ResizeWindow.ALWAYS

    @property
    def _step(self) -> int:
        return self._components.steps.launched

    def set_resize_window(self, window: Callable[[], ResizeWindow]) -> None:
        """Register the function that returns when this rank's open loops allow a resize."""
        self._resize_window = window

    def measure_at_boundary(self, *, resumable: bool) -> Measurements:
        """Measure at a point inside a loop, where the ranks may take a snapshot."""
        self._components.checkpoints.continue_training()
        # This is collective, so it must not be skipped.
        postpone = self._components.bucket_orders.rebuild_or_postpone()
        return self.poll_and_measure(
            postpone=postpone or not resumable,
            has_unreduced_gradients=self._components.items.has_unreduced_gradients(),
        )

    def measure_at_end(self) -> Measurements:
        """Measure after the last step of a training."""
        self._components.steps.queue.wait_for_current_stream()
        self._components.checkpoints.continue_training()
        return self.poll_and_measure(postpone=True)

    def poll_and_measure(
        self, *, postpone: bool, has_unreduced_gradients: bool = False
    ) -> Measurements:
        """Handle the agent's messages, and return the combination of all ranks' measurements."""
        components = self._components
        components.steps.queue.use(components.items.device())
        # A stop would have to wait for all queued steps. One of them remains, so that the device
        # stays busy.
        components.steps.queue.wait(remaining=1)
        self._poll_agent()

        local = self._measure_rank(
            postpone=postpone, has_unreduced_gradients=has_unreduced_gradients
        )
        measured = unpack(components.group.maximum(pack(local)))
        components.live_state.record_accumulation(on_any_rank=measured.accumulating)
        components.losses.select(measured.loss_priority)
        measured.check_steps_are_equal()
        return measured

    def _poll_agent(self) -> None:
        components = self._components
        components.inbox.poll()
        for change in components.inbox.take_server_changes():
            if components.servers is not None:
                components.servers.pool.on_event(change.event)
        # The script may have replaced the SIGTERM handler.
        components.stop_handshake.announce(looping=True)

    def _measure_rank(self, *, postpone: bool, has_unreduced_gradients: bool) -> Measurements:
        components = self._components
        now = time.monotonic()
        updates = components.optimizer_steps
        accumulating = has_unreduced_gradients
        if not accumulating:
            updates.observe(components.items, self._step)
            accumulating = updates.is_accumulating(components.items, self._step)
        expected_interval = components.batches.expected_iterations() if accumulating else 1
        has_node_range = components.context.min_nodes < components.context.max_nodes
        is_elastic = has_node_range or declared_batch() is not None
        return Measurements(
            step=self._step,
            lowest_step=self._step,
            must_postpone_save=postpone or has_unreduced_gradients,
            stop_requested=components.inbox.stop is not None,
            writing=components.checkpoints.is_writing(),
            step_seconds=components.steps.seconds_per_step(now),
            snapshot_seconds=components.snapshotter.expected_seconds
            + components.memory.replication_seconds,
            digest_seconds=components.step_recorder.seconds,
            since_snapshot=now - components.snapshotter.last_snapshot.time,
            since_checkpoint=now - components.snapshotter.last_checkpoint.time,
            servers_changed=components.servers is not None and components.servers.is_outdated,
            requested_step=components.inbox.requested_step,
            signaled=components.stop_handshake.sigterm.is_pending,
            resume_mismatch=components.resume_check.has_mismatch(),
            is_snapshot_pinned=components.resume_check.is_testing
            or components.guard.is_replaying(self._step),
            non_finite_loss=components.guard.needs_early_check(),
            loss_priority=components.losses.priority,
            evaluated=components.keep_best.is_pending,
            evaluated_on_all=components.keep_best.is_pending,
            saver_running=components.inbox.saver == "running",
            saver_succeeded=components.inbox.saver == "succeeded",
            has_accelerator=components.steps.queue.device is not None,
            accumulating=accumulating,
            update_step=updates.update_step,
            update_interval=max(updates.longest_interval, expected_interval),
            may_resize=is_elastic and components.snapshotter.intervals.in_memory,
            incomplete_update=components.batches.meter.is_unconfirmed,
            stop_timeout=components.stop_handshake.accumulation_timeout(now),
            resize_window=self._resize_window(),
            resize_deferred=components.inbox.is_resize_deferred,
        )
