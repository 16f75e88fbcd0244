"""Decides at a coordination point whether the ranks save or stop, and carries out that decision.

The ranks communicate only at a *coordination point*, which follows a step about once per second.
There they all-reduce their ``Measurements``, from which each rank derives the same ``SavePlan``.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable

from reknit._utils.errors import UsageError

from . import schedule
from .accumulation import declared_batch
from .accumulation_wait import AccumulationWait, NonFiniteWait
from .live_state import Locate
from .measurements import Measurements, ResizeWindow, pack, unpack
from .rank_components import RankComponents
from .snapshot_procedure import SnapshotKind
from .verification.resume_check import Conclusion


class CoordinationPoints:
    """Runs the coordination points of one rank.

    A point consists of :meth:`measure_at_boundary` and then :meth:`coordinate`. Those two,
    :meth:`poll_and_measure` and :meth:`conclude_resume_check` are collective.

    Attributes:
        next_step: The step after which the next regular coordination point follows.
    """

    def __init__(self, components: RankComponents) -> None:
        self._components = components
        self._accumulation_wait = AccumulationWait()
        self._non_finite_wait = NonFiniteWait()
        self._resize_window: Callable[[], ResizeWindow] = lambda: ResizeWindow.ALWAYS
        self.next_step = 0

    @property
    def _step(self) -> int:
        return self._components.steps.launched

    @property
    def awaits_optimizer_step(self) -> bool:
        """Whether a save is waiting for the end of a gradient accumulation."""
        return self._accumulation_wait.is_waiting

    def start_training(self) -> None:
        """Discard the schedule of the previous training."""
        self._accumulation_wait = AccumulationWait()
        self._non_finite_wait = NonFiniteWait()
        self.next_step = 0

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

    def coordinate(self, locate: Locate, measured: Measurements) -> None:
        """Decide whether to save or stop at a coordination point, and do so."""
        components = self._components
        if measured.resume_mismatch:
            self.conclude_resume_check()
        if measured.servers_changed and components.servers is not None:
            components.servers.agree()
        measured = components.epoch_restriction.advance(measured)
        with components.steps.counter.saving():
            measured = components.snapshotter.advance_checkpoints(measured)
        measured = self._postpone_in_accumulation(measured)

        plan = self._plan_with_checks(measured)
        components.step_recorder.configure(
            plan.digest_interval, has_accelerator=measured.has_accelerator
        )
        starts_test = measured.is_resumable and components.resume_check.is_test_due(self._step)
        takes_snapshot = plan.snapshot or starts_test
        if takes_snapshot:
            # This wait is training time. If it hangs, the agent must remain free to save the
            # previous snapshot.
            components.steps.queue.wait_for_current_stream()

        if plan.stop:
            self._prepare_stop(plan, measured)
        if takes_snapshot:
            evaluation = components.keep_best.take() if measured.evaluated else {}
            is_planned = plan.stop or starts_test
            with components.steps.counter.saving():
                components.snapshot_procedure.take_snapshot(
                    components.items,
                    lambda: components.live_state.capture_and_validate(locate),
                    checkpoint=plan.checkpoint,
                    evaluation=evaluation,
                    kind=SnapshotKind.PLANNED if is_planned else SnapshotKind.PERIODIC,
                )
            self._update_resume_test(starts_test=starts_test)
        if plan.stop:
            self._complete_stop(plan, measured)

        components.steps.start_next_measurement()
        self.next_step = plan.next_coordination

    def conclude_resume_check(self) -> None:
        """Publish the verdict. If a resume test needs a replay first, this does not return."""
        if self._components.resume_check.conclude() is Conclusion.NEEDS_REPLAY:
            self._components.final_save.wait()
            self._components.resume_check.restart()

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

    def _postpone_in_accumulation(self, measured: Measurements) -> Measurements:
        """Set ``must_postpone_save`` in the result if a save awaits an optimizer step."""
        unrestricted = self._components.snapshotter.plan(
            dataclasses.replace(measured, must_postpone_save=False)
        )
        is_due = unrestricted.snapshot or self._components.resume_check.is_test_due(self._step)
        postpone = self._accumulation_wait.advance(measured, is_due=is_due)
        return dataclasses.replace(measured, must_postpone_save=postpone)

    def _plan_with_checks(self, measured: Measurements) -> schedule.SavePlan:
        """Return what is due, without a snapshot if its gradients are suspect or incomplete."""
        components = self._components
        if measured.non_finite_loss:
            components.guard.roll_back_if_non_finite(self._step)
        if self._accumulation_wait.abandons_accumulation(measured):
            measured = dataclasses.replace(measured, incomplete_update=True)
        plan = components.snapshotter.plan(measured)
        if plan.snapshot and measured.accumulating and not components.guard.has_finite_gradients():
            is_suspect = self._non_finite_wait.record_non_finite(
                measured, snapshot_step=components.snapshotter.last_snapshot.step
            )
            return components.snapshotter.plan(
                dataclasses.replace(measured, suspect_gradients=is_suspect)
            )
        return plan

    def _update_resume_test(self, *, starts_test: bool) -> None:
        if starts_test and not self._components.snapshotter.intervals.in_memory:
            raise UsageError(
                "--test-resume needs snapshots in memory",
                hint="raise --snapshot-memory, or omit the test",
            )
        # A test replays from the latest snapshot. If another snapshot is taken during a test, as
        # for a SIGTERM that the script then ignores, the test starts again from that snapshot.
        if starts_test or self._components.resume_check.is_testing:
            self._components.resume_check.start_test(self._step)

    def _prepare_stop(self, plan: schedule.SavePlan, measured: Measurements) -> None:
        if self._components.resume_check.awaits_verdict:
            self.conclude_resume_check()
        if not plan.snapshot:
            self._components.group.report(
                f"warning: step {self._step} is not saved before stopping, because its "
                "accumulated gradients are not finite or not complete; a resume continues from "
                "the previous saved state"
            )
        self._components.final_save.start(
            measured, checkpoint_step=self._components.snapshotter.last_checkpoint.step
        )

    def _complete_stop(self, plan: schedule.SavePlan, measured: Measurements) -> None:
        """Wait for the final save, and then let the stop signal reach the script."""
        components = self._components
        # A script that handles the signal may run further steps differently.
        components.step_recorder.detach_checkpoint()
        message = f"saved step {self._step} before stopping" if plan.checkpoint else None
        is_committed = components.final_save.wait(message)
        components.final_save.end(is_saved=plan.checkpoint and is_committed)
        if measured.stop_requested:
            components.stop_handshake.wait_for_signal()
        else:
            components.stop_handshake.sigterm.deliver()
