"""Collects the measurements of a coordination point from all ranks."""

from __future__ import annotations

import time
from collections.abc import Callable

from .checkpoints.rank_checkpoints import Checkpoints
from .checks.loss_watcher import LossWatcher
from .group import Group
from .items.bucket_order import BucketOrders
from .items.items import Items
from .live_state import LiveState
from .measurement_readers import Readers
from .measurements import Measurements, ResizeWindow, pack, unpack
from .step_tracker import StepTracker


class MeasurementCollector:
    """Prepares this rank's components for a coordination point, and all-reduces their readings.

    A *coordination point* is a step boundary at which the ranks decide whether to save or stop.
    Their local views differ: for example, only one node may have received a stop request. The
    all-reduce gives every rank the same ``Measurements``, so all ranks make the same decision.

    All public methods except :meth:`set_resize_window` are collective. They raise ``UsageError`` on
    all ranks if the ranks are at different steps.

    Args:
        group: The ranks.
        steps: Counts and times this rank's steps.
        readers: Read the measurements of the other components.
        bucket_orders: Prepares DDP's gradient buckets for a snapshot.
        checkpoints: Is notified that an earlier loop's checkpoint is no longer the job's result.
        live_state: Provides the items, and receives whether any rank is accumulating gradients.
        losses: Receives which rank reports the loss spikes.
    """

    def __init__(
        self,
        *,
        group: Group,
        steps: StepTracker,
        readers: Readers,
        bucket_orders: BucketOrders,
        checkpoints: Checkpoints,
        live_state: LiveState,
        losses: LossWatcher,
    ) -> None:
        self._group = group
        self._steps = steps
        self._readers = readers
        self._bucket_orders = bucket_orders
        self._checkpoints = checkpoints
        self._live_state = live_state
        self._losses = losses
        self._resize_window: Callable[[], ResizeWindow] = lambda: ResizeWindow.ALWAYS

    def set_resize_window(self, window: Callable[[], ResizeWindow]) -> None:
        """Register the function that returns when this rank's open loops allow a resize."""
        self._resize_window = window

    def measure_at_boundary(self, *, resumable: bool) -> Measurements:
        """Prepare for a possible snapshot inside a loop, and call :meth:`poll_and_measure`.

        ``resumable`` is whether a restarted script could return to this position of its loops.
        """
        self._checkpoints.continue_training()
        # This is collective, so it must run even if `resumable` already postpones the snapshot.
        awaits_buckets = self._bucket_orders.rebuild_and_should_postpone()
        return self.poll_and_measure(
            postpone=awaits_buckets or not resumable,
            has_unreduced_gradients=self._live_state.items.has_unreduced_gradients(),
        )

    def measure_at_end(self) -> Measurements:
        """Wait for the last step of a training to complete, and call :meth:`poll_and_measure`."""
        self._steps.queue.wait_for_current_stream()
        self._checkpoints.continue_training()
        # No regular snapshot follows, because the caller saves the final state unconditionally.
        return self.poll_and_measure(postpone=True)

    def poll_and_measure(
        self, *, postpone: bool, has_unreduced_gradients: bool = False
    ) -> Measurements:
        """Update the components, and return the combination of all ranks' measurements.

        The phases must run in this order:

        1. Wait for the device.
        2. Receive the agent's messages, including any that arrived during that wait, and record
           the latest optimizer steps.
        3. Read the local measurements, and all-reduce them.
        4. Pass the result to the components that need it for a snapshot at this point.

        Args:
            postpone: Whether this rank cannot take a regular snapshot at this point.
            has_unreduced_gradients: Whether Accelerate, DeepSpeed or FSDP2 is in the middle of a
                gradient accumulation, which also postpones the snapshot.
        """
        items = self._live_state.items
        self._limit_queued_steps(items)

        self._readers.requests.exchange_messages()
        now = time.monotonic()
        if has_unreduced_gradients:
            accumulating = True
        else:
            accumulating = self._readers.accumulation.observe_optimizers(
                items, self._steps.launched
            )

        progress = self._measure_progress(now, postpone=postpone or has_unreduced_gradients)
        local = self._readers.read(progress, now, accumulating=accumulating)
        combined = unpack(self._group.maximum(pack(local)))

        self._live_state.record_accumulation(on_any_rank=combined.accumulating)
        self._losses.select(combined.loss_priority)
        combined.check_steps_are_equal()
        return combined

    def _limit_queued_steps(self, items: Items) -> None:
        """Wait for the device, because a stop would have to wait for all steps in its queue."""
        self._steps.use_device(items.device())
        self._steps.queue.wait(remaining=1)  # The remaining step keeps the device busy.

    def _measure_progress(self, now: float, *, postpone: bool) -> Measurements:
        """Return measurements with only the position and the speed of this rank's loops."""
        return Measurements(
            # The all-reduce yields the maximum of `step` and the minimum of `lowest_step`, which
            # reveals ranks that are at different steps.
            step=self._steps.launched,
            lowest_step=self._steps.launched,
            step_seconds=self._steps.seconds_per_step(now),
            has_accelerator=self._steps.queue.device is not None,
            must_postpone_save=postpone,
            resize_window=self._resize_window(),
        )
