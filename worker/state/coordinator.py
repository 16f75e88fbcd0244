"""Takes snapshots and checkpoints at step boundaries, and continues from a saved state.

The ranks communicate only at a *coordination point*, which follows a step about once per second.
There they all-reduce their ``Measurements``, from which each rank derives the same ``SavePlan``.
"""

from __future__ import annotations

import dataclasses
import socket
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress

from reknit._utils.errors import CheckpointError, UsageError
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import StepRanges
from reknit.worker.process import agent_channel

from . import prepared_schedulers, schedule
from .accumulation import declared_batch
from .accumulation_wait import AccumulationWait
from .agent_inbox import AgentInbox
from .batch_planner import BatchPlanner
from .batch_watcher import BatchWatcher
from .checkpoints.rank_checkpoints import Checkpoints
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
from .live_state import LiveState, Locate
from .loss_watcher import LossWatcher
from .milestones import Milestones
from .numerics.guard import NumericalGuard
from .options import Options
from .saved import SavedState
from .snapshot_builder import SnapshotBuilder
from .snapshots.replicated import ReplicatedSnapshots
from .snapshotter import RankSnapshotter
from .state_search import StateSearch
from .step_tracker import StepTracker
from .stop_handshake import StopHandshake
from .training_starter import TrainingStarter
from .trainings import RankState, Trainings, fits_in_memory, label_candidates
from .verification.resume_check import ResumeCheck
from .verification.step_recorder import StepRecorder
from .verification.verdict import Condition


class Coordinator:
    """Schedules the snapshots and checkpoints of a ``reknit.State``, and resumes from them.

    It is used only under ``reknit run``. All ranks must make the calls below in the same order,
    because most of them can run collectives. :meth:`set_looping`, :meth:`report_difference` and the
    ``note_*`` methods affect only this rank.

    One instance serves all trainings of a process. For each training, the loops call:

    1. :meth:`start_training`, which returns the state to restore, and then :meth:`restored`.
    2. :meth:`iteration_starts` and :meth:`step_completed` around each step. Between epochs,
       :meth:`outer_iteration_completed`, :meth:`offer_resize` and :meth:`inner_loop_starts` can add
       coordination points.
    3. :meth:`loop_ended` to write the final checkpoint, or :meth:`hold_final_state` if the training
       ends without one.
    4. :meth:`end_training`.

    If the script continues after the ranks have saved for a stop, nothing more is saved.

    Args:
        agent: The socket to the agent.
        hooks: The communication hooks for reduction servers and bf16 gradients.
        is_trainer: Whether a Trainer runs the script's first training.
    """

    def __init__(self, agent: socket.socket, hooks: OrderedHooks, *, is_trainer: bool) -> None:
        self._agent = agent
        self._hooks = hooks
        self._context = from_env(WORKER, WorkerContext)
        # The items of the current training, which are empty between trainings.
        self._items = Items({})
        self._has_started = False
        # The step after which the next regular coordination point follows.
        self._next_coordination_step = 0
        self._servers: RankServers | None = None
        self._accumulation_wait = AccumulationWait()
        self.group = Group()
        self._steps = StepTracker(self._on_step_completed)
        self.trainings = Trainings(self.group, self._context)
        self.optimizer_steps = OptimizerSteps()
        self.batches = BatchWatcher(self._items, self.optimizer_steps, self.group)
        self.bucket_orders = BucketOrders(self._items, self.group.report)
        self.keep_best = KeepBest(self._context.keep_best, self.group)

        self._attached = self._attach(is_trainer=is_trainer)
        self._init_storage()
        self._init_checks()
        self._init_stopping()
        self._init_start_and_snapshots()
        agent_channel.exit_handlers.append(self._before_exit)

    def _attach(self, *, is_trainer: bool) -> agent_channel.Attached:
        """Register with the agent, and apply the pending rollbacks and skipped steps."""
        descriptor = self._steps.counter.descriptor
        attached = agent_channel.attach(self._agent, descriptor)
        reporter = self._agent if self.group.rank == 0 else None
        self.milestones = Milestones(reporter, attached, self._context.run, descriptor)

        requests = HistoryRequests(
            self.group, self._agent, attached, self._context, is_trainer=is_trainer
        )
        attached = requests.apply()
        self.milestones.reached = attached.reached_step
        return attached

    def _init_storage(self) -> None:
        """Create the components that write and find snapshots and checkpoints."""
        attached = self._attached
        self._memory = ReplicatedSnapshots(self.group, self._agent, attached, self._context)
        peers = agent_channel.Peers(attached.generation, self._memory.addresses)
        agent_channel.send(self._agent, peers)

        self._checkpoints = Checkpoints(
            self.group,
            self._agent,
            self._context,
            attached.event_log,
            announced=attached.latest_checkpoint,
        )
        self._snapshotter = RankSnapshotter(
            self.group, attached, self._memory, self._checkpoints, self._steps.counter
        )
        self._search = StateSearch(
            self.group,
            self._context,
            self._memory,
            self._checkpoints.finder,
            self.trainings,
            announced=attached.latest_checkpoint,
        )
        self.batch_planner = BatchPlanner(self.group, self._search.find_header)

    def _init_checks(self) -> None:
        """Create the components that detect loss spikes, inexact resumes and numerical faults."""
        attached = self._attached
        self._losses = LossWatcher(
            self._agent,
            self._context.run,
            rank=self.group.rank,
            size=self.group.size,
            find_checkpoint=self._checkpoints.finder.latest_step_up_to,
        )
        self._resume_check = ResumeCheck(
            self._items, self.group, self._agent, attached, self._context
        )
        self._step_recorder = StepRecorder(
            self._resume_check, self._memory, self._steps.queue, rank=self.group.rank
        )
        self.guard = NumericalGuard(
            self.group,
            self._agent,
            attached,
            confirm_reads=self._steps.check_collectives,
            before_rollback=self._prepare_rollback,
        )
        self._live_state = LiveState(
            self.group,
            self._steps,
            self.guard,
            labels=self.trainings.labels,
            optimizer_steps=self.optimizer_steps,
            is_new_run=attached.reached_step == 0,
        )

    def _init_stopping(self) -> None:
        """Create the components that save the state before a stop or a resize."""
        self._inbox = AgentInbox(self._agent, self._checkpoints)
        self.epoch_restriction = EpochRestriction(self.group, self._agent, self._inbox)
        self._stop_handshake = StopHandshake(self._agent, self._inbox, grace=self._context.grace)
        self.sigterm = self._stop_handshake.sigterm
        self._final_save = FinalSave(
            self.group,
            self._agent,
            inbox=self._inbox,
            memory=self._memory,
            checkpoints=self._checkpoints,
            counter=self._steps.counter,
        )

    def _init_start_and_snapshots(self) -> None:
        """Create the components that start a training and assemble its snapshots."""
        self._starter = TrainingStarter(
            context=self._context,
            group=self.group,
            steps=self._steps,
            trainings=self.trainings,
            search=self._search,
            memory=self._memory,
            snapshotter=self._snapshotter,
            losses=self._losses,
            resume_check=self._resume_check,
            step_recorder=self._step_recorder,
            guard=self.guard,
            milestones=self.milestones,
            optimizer_steps=self.optimizer_steps,
        )
        self._snapshot_builder = SnapshotBuilder(
            group=self.group,
            steps=self._steps,
            trainings=self.trainings,
            snapshotter=self._snapshotter,
            losses=self._losses,
            resume_check=self._resume_check,
            step_recorder=self._step_recorder,
            guard=self.guard,
            checkpoints=self._checkpoints,
            live_state=self._live_state,
            inbox=self._inbox,
            keep_best=self.keep_best,
            batch_planner=self.batch_planner,
        )

    def start_training(self, items: Items, options: Options) -> SavedState | None:
        """Start the next training, and return its saved state, which is final if it is skipped."""
        self._set_items(items)
        if self._stop_handshake.has_stopped:
            return None

        may_have_saved_state = not self._has_started or self.trainings.is_skipped
        if self._has_started:
            self.group.renew()
            self._save_previous_training()
            self.trainings.start_next(options.max_trainings)
            self._losses.start_training(self.step)
        else:  # A Trainer creates the coordinator before it has wrapped its model.
            self._servers = connect_servers(
                self._hooks, self._context, self.group, self._agent, self._attached
            )
        self._has_started = True

        self.trainings.labels.start(label_candidates(items))
        self.guard.start_training(items)
        self._snapshotter.start_training(options.snapshot_every)
        self._accumulation_wait = AccumulationWait()
        self._next_coordination_step = 0
        self._steps.reset_timer()

        saved = None
        if may_have_saved_state:
            saved = self._starter.start(items)
            if saved is None:  # The loops have no position to return to.
                self.restored()
        prepared_schedulers.report_sizes(items, saved, self.group)
        return saved

    def hold_final_state(self, locate: Locate, *, on_all_ranks: bool) -> None:
        """Copy the state of a training that ends without a checkpoint.

        This is collective only if ``on_all_ranks``.
        """
        is_exiting = (
            self._stop_handshake.has_stopped or self._inbox.is_terminating or sys.is_finalizing()
        )
        if is_exiting or self.trainings.is_skipped:
            return
        self.trainings.hold(lambda: self._live_state.copy(locate, on_all_ranks=on_all_ranks))
        if on_all_ranks:
            self.guard.judge(self.step + 1)

    def end_training(self) -> None:
        """Release the items, so that the script can free their memory. This is not collective."""
        self._set_items(Items({}))
        self.guard.end_training()

    def _set_items(self, items: Items) -> None:
        self._items = items
        self.optimizer_steps.search_again()
        self.batches = BatchWatcher(items, self.optimizer_steps, self.group)
        self._resume_check.use(items)
        self._live_state.use(items)
        self.bucket_orders.use(items)

    def _save_previous_training(self) -> None:
        """Save the state from :meth:`hold_final_state`, which a restart now needs.

        If memory is short, this also waits until the final checkpoints have released theirs.
        """
        if (final_state := self.trainings.take_held()) is not None:
            self.guard.judge(self.step + 1)
            self._save_result(
                lambda: final_state, self._measure_at_end(), evaluation={}, planned=True
            )

        if self.group.is_true_on_all(fits_in_memory(self._checkpoints.unsaved_final_bytes)):
            return
        if not self._final_save.wait():
            raise CheckpointError(
                f"failed to save the final state of training {self.trainings.number}, which "
                "cannot remain in memory",
                hint=f"check that {self._context.checkpoint_dir} is available and has free space",
            )

    def prepare_trainer(self) -> bool:
        """Read the batch plan of the next training, and return whether it has a saved state."""
        if self._has_started:
            number = self.trainings.number + 1
            has_saved_state = self.trainings.is_skipped
            if has_saved_state:
                self.group.renew()
        else:
            number = 1
            has_saved_state = self._search.has_candidates()
        self.batch_planner.prepare(number, has_saved_state=has_saved_state)
        return has_saved_state

    def restored(self) -> None:
        """Record that the loops have returned to their saved position.

        Only the first call has an effect.
        """
        if not self.trainings.is_skipped:
            self.milestones.restored(self.step)

    def report_difference(self, reason: str) -> None:
        """Report that the resume differs on this rank.

        The next coordination point publishes the verdict.

        Args:
            reason: A clause without a final period that describes the difference and its likely
                cause.
        """
        self._resume_check.report_difference(reason)

    def note_change(self, condition: Condition) -> None:
        """Record for the verdict that the user has changed a condition that affects the steps."""
        self._resume_check.accepted_changes.add(condition)

    def note_caveat(self, caveat: str) -> None:
        """Record for the verdict a possible effect of this resume that the digests cannot show."""
        self._resume_check.caveat = caveat

    def note_data_order_checked(self) -> None:
        """Record for the verdict that this rank has skipped the samples that it had consumed."""
        self._resume_check.is_data_order_checked = True

    def set_looping(self, *, looping: bool) -> None:
        """Notify the agent whether the script is in ``state.loop()``, where it can save."""
        if looping and not self._stop_handshake.has_stopped:
            self._stop_handshake.enter_loop()
            return
        # After `break` or an exception, Python closes the loop's generator, which cannot raise into
        # the script.
        with suppress(RuntimeError):
            self._steps.queue.poll()
        self._stop_handshake.leave_loop()

    @property
    def step(self) -> int:
        """The number of steps that the host has launched, including those before a restart."""
        return self._steps.launched

    @property
    def skipped_steps(self) -> StepRanges:
        """The steps that ``state.loop()`` skips. They are equal on all ranks."""
        return self._attached.history.skipped_steps

    @property
    def allows_dataset_change(self) -> bool:
        """Whether the run was started with ``--allow-dataset-change``."""
        return self._attached.allow_dataset_change

    def offer_resize(self, locate: Locate, *, resumable: bool) -> None:
        """Save and stop before an epoch's first batch if a resize is waiting for that point."""
        if self._stop_handshake.has_stopped or not self.epoch_restriction.is_active:
            return
        if schedule.allows_deferred_resize(self._exchange_measurements(postpone=not resumable)):
            self._coordinate(locate, self._measure_at_boundary(resumable=resumable))

    def inner_loop_starts(self, locate: Locate, *, resumable: bool) -> None:
        """Perform a waiting save before an epoch, since an accumulation may end with an epoch."""
        if self._accumulation_wait.is_waiting and not self._stop_handshake.has_stopped:
            self._coordinate(locate, self._measure_at_boundary(resumable=resumable))

    def iteration_starts(self, item: object) -> None:
        """Record the item that a loop is about to yield. The innermost loop yields the batch."""
        step = self.step
        self._step_recorder.end_idle_period(step)
        self.optimizer_steps.observe(self._items, step)
        is_first = self.optimizer_steps.is_first_accumulation(self._items, step)
        self._steps.counter.store_first_accumulation(is_first)
        if not self._stop_handshake.has_stopped:
            self._step_recorder.record_batch(step + 1, item)

    def step_completed(
        self, locate: Locate, *, irregular: bool, resumable: bool, is_later_epoch: bool
    ) -> None:
        """Record a step that the host has launched, and save the state if that is due.

        Args:
            locate: Returns the current position of the loops.
            irregular: Whether earlier steps do not predict the duration of this one, as at the
                start of a loop. A coordination point then follows immediately.
            resumable: Whether the script can resume from this position. If not, a snapshot is
                postponed.
            is_later_epoch: Whether the step's loop has run before, as far as the loops show that.
        """
        if self._stop_handshake.has_stopped:
            return

        self._final_save.is_needed = True
        if irregular:
            self._steps.queue.use(self._items.accelerator())
        self._steps.advance()
        step = self.step
        self.guard.step_completed(step)
        if irregular:
            self._steps.queue.wait()

        digests = self._step_recorder.record_step(step)
        self._resume_check.step_completed(step, is_later_epoch=is_later_epoch)
        if step == self._resume_check.last_step:
            self._conclude_resume_check()

        evaluated = resumable and self.keep_best.is_pending
        confirms_digests = self._step_recorder.needs_confirmation(step)
        is_scheduled = step >= self._next_coordination_step or self._resume_check.is_test_due(step)
        if not (irregular or evaluated or confirms_digests or is_scheduled):
            return

        delay_warning = self.keep_best.explaining_delay() if evaluated else nullcontext()
        with delay_warning:
            measured = self._measure_at_boundary(resumable=resumable)
        if resumable and measured.evaluated and measured.not_evaluated:
            raise self.keep_best.missing_on_some_ranks()
        if confirms_digests and digests is not None:
            self._step_recorder.store_confirmed(step, digests)
        self._coordinate(locate, measured)

    def outer_iteration_completed(self, locate: Locate, *, resumable: bool) -> None:
        """Write a checkpoint after an epoch, if a rank has logged the metric of ``--keep-best``.

        The arguments are those of :meth:`step_completed`.
        """
        if self._stop_handshake.has_stopped or not resumable or not self.keep_best.metric:
            return
        if self.group.is_true_on_any(self.keep_best.is_pending):
            self._coordinate(locate, self._measure_at_boundary(resumable=True))

    def loop_ended(self, locate: Locate, *, resumable: bool) -> None:
        """Write and commit a checkpoint after an outermost ``state.loop()`` has finished.

        Args:
            locate: Returns the current position of the loops.
            resumable: Whether the code after the loop needs only saved state. If not, a restart
                prefers the previous snapshot, so that the last iteration assigns its variables
                again.
        """
        if self._stop_handshake.has_stopped or self.trainings.is_skipped:
            return
        measured = self._measure_at_end()
        evaluation = self.keep_best.take() if measured.evaluated else {}
        self.keep_best.warn_if_unused()
        self._save_result(
            lambda: self._live_state.read(locate),
            measured,
            evaluation=evaluation,
            planned=resumable,
        )
        self.guard.conclude_replay(self.step)

    def _measure_at_end(self) -> schedule.Measurements:
        """Measure after the last step of a training, and conclude a resume check that is due."""
        self._steps.queue.wait_for_current_stream()
        self._checkpoints.continue_training()
        measured = self._exchange_measurements(postpone=True)
        if measured.resume_mismatch or self._resume_check.ends_with_loop(self.step):
            self._conclude_resume_check()
        return measured

    def _save_result(
        self,
        read: Callable[[], RankState],
        measured: schedule.Measurements,
        *,
        evaluation: dict[str, float],
        planned: bool,
    ) -> None:
        """Save the final state of a training. See :meth:`SnapshotBuilder.take_snapshot`."""
        self._final_save.start(measured, checkpoint_step=self._snapshotter.last_checkpoint.step)
        with self._steps.counter.saving():
            self._snapshot_builder.take_snapshot(
                self._items,
                read,
                checkpoint=True,
                evaluation=evaluation,
                planned=planned,
                is_result=True,
            )
            self.trainings.final_checkpoint = self._checkpoints.newest_directory
            self._memory.wait_for_replication()
            self._final_save.end(is_saved=self._checkpoints.finish_result())
            self.group.barrier()

    def finish_saving(self) -> None:
        """Complete the saves that are in progress, because the script is leaving its loop."""
        if self._stop_handshake.has_stopped:
            return
        if self._resume_check.awaits_verdict:
            self._conclude_resume_check()
        self._final_save.wait()

    def _before_exit(self, exit_code: int) -> None:
        """Wait for unfinished commits, and report what a successful script has left undone."""
        if exit_code != 0:
            self._checkpoints.wait_before_exit(exit_code)
            return

        if not self._stop_handshake.has_stopped:
            self.guard.conclude_replay()
        if self._final_save.is_needed:
            self.group.report(
                "the training loop was left early, so reknit's latest checkpoint may be older "
                "than the final weights"
            )
        if self.trainings.is_skipped:
            error = (
                f"the script ended after training {self.trainings.number}, but the saved run had "
                "started another one; after a restart, a script must start the same trainings, "
                "including the finished ones; if it has omitted one, the files that it wrote "
                "since the restart may contain the weights of another training"
            )
            with suppress(OSError):
                agent_channel.send(self._agent, agent_channel.ResultChanged(error))
        self._checkpoints.wait_before_exit(exit_code)
        self._losses.flush()

    def _on_step_completed(self, step: int) -> None:
        self.milestones.step_completed(step)
        self._memory.record(step, None)

    def _prepare_rollback(self) -> None:
        """Secure the latest good state, and discard the digests of the suspect steps after it."""
        self._memory.discard_digests()
        with self._steps.counter.saving():
            self._memory.wait_for_replication()
            self._checkpoints.wait(schedule.Wait.UNTIL_STALLED)
            if self._step_recorder.checkpoint_record is not None:
                self._step_recorder.checkpoint_record.discard_after(self.guard.good_step)
        self._final_save.end(is_saved=False)
        self.group.barrier()

    def _conclude_resume_check(self) -> None:
        """Publish the verdict. If a resume test needs a replay first, this does not return."""
        needs_restart = self._resume_check.conclude()
        if needs_restart:
            self._final_save.wait()
            self._resume_check.restart()

    def _exchange_measurements(
        self, *, postpone: bool, has_unreduced_gradients: bool = False
    ) -> schedule.Measurements:
        """Return the maximum over all ranks of the measurements that determine when to save."""
        self._steps.queue.use(self._items.accelerator())
        # A stop would have to wait for all queued steps. One of them remains, so that the device
        # stays busy.
        self._steps.queue.wait(remaining=1)
        self._inbox.poll()
        for change in self._inbox.take_server_changes():
            if self._servers is not None:
                self._servers.pool.on_event(change.event)
        # The script may have replaced the SIGTERM handler.
        self._stop_handshake.announce(looping=True)

        local = self._measure_rank(
            postpone=postpone, has_unreduced_gradients=has_unreduced_gradients
        )
        measured = schedule.Measurements(*self.group.maximum(dataclasses.astuple(local)))
        self._live_state.is_accumulating = bool(measured.accumulating)
        self._losses.select(measured.loss_priority)
        measured.check_steps_are_equal()
        return measured

    def _measure_rank(
        self, *, postpone: bool, has_unreduced_gradients: bool
    ) -> schedule.Measurements:
        now = time.monotonic()
        updates = self.optimizer_steps
        accumulating = has_unreduced_gradients or updates.is_accumulating(self._items, self.step)
        expected_interval = self.batches.expected_iterations() if accumulating else 1
        has_node_range = self._context.min_nodes < self._context.max_nodes
        is_elastic = has_node_range or declared_batch() is not None
        return schedule.Measurements(
            step=self.step,
            negated_step=-self.step,
            postpone=postpone or has_unreduced_gradients,
            stop_requested=self._inbox.stop is not None,
            writing=self._checkpoints.is_writing(),
            step_seconds=self._steps.seconds_per_step(now),
            snapshot_seconds=self._snapshotter.expected_seconds + self._memory.replication_seconds,
            digest_seconds=self._step_recorder.seconds,
            since_snapshot=now - self._snapshotter.last_snapshot.time,
            since_checkpoint=now - self._snapshotter.last_checkpoint.time,
            servers_changed=self._servers is not None and self._servers.is_outdated,
            requested_step=self._inbox.requested_step,
            signaled=self.sigterm.is_pending,
            resume_mismatch=self._resume_check.has_mismatch(),
            keeps_snapshot=self._resume_check.is_testing or self.guard.is_replaying(self.step),
            non_finite_loss=self.guard.needs_early_check(),
            loss_priority=self._losses.priority,
            evaluated=self.keep_best.is_pending,
            not_evaluated=not self.keep_best.is_pending,
            saver_running=self._inbox.saver == "running",
            saver_succeeded=self._inbox.saver == "succeeded",
            has_accelerator=self._steps.queue.device is not None,
            accumulating=accumulating,
            update_step=updates.update_step,
            update_interval=max(updates.longest_interval, expected_interval),
            may_resize=is_elastic and self._snapshotter.intervals.in_memory,
            incomplete_update=self.batches.meter.is_unconfirmed,
            negated_stop_timeout=-self._stop_handshake.accumulation_timeout(now),
            resize_window=self.epoch_restriction.window(),
            resize_deferred=self._inbox.is_resize_deferred,
        )

    def _measure_at_boundary(self, *, resumable: bool) -> schedule.Measurements:
        """Measure at a point inside a loop, where the ranks may take a snapshot."""
        self._checkpoints.continue_training()
        # This is collective, so it must not be skipped.
        postpone = self.bucket_orders.postpones_snapshot()
        return self._exchange_measurements(
            postpone=postpone or not resumable,
            has_unreduced_gradients=self._items.has_unreduced_gradients(),
        )

    def _postpone_in_accumulation(self, measured: schedule.Measurements) -> schedule.Measurements:
        """Return the measurements with ``postpone`` set if a save awaits an optimizer step."""
        unrestricted = self._snapshotter.plan(dataclasses.replace(measured, postpone=False))
        is_due = unrestricted.snapshot or self._resume_check.is_test_due(self.step)
        postpone = self._accumulation_wait.postpones(measured, is_due=is_due)
        return dataclasses.replace(measured, postpone=postpone)

    def _plan_with_checks(self, measured: schedule.Measurements) -> schedule.SavePlan:
        """Return what is due, without a snapshot if its gradients are suspect or incomplete."""
        if measured.non_finite_loss:
            self.guard.check(self.step)
        if self._accumulation_wait.abandons_accumulation(measured):
            measured = dataclasses.replace(measured, incomplete_update=True)
        plan = self._snapshotter.plan(measured)
        if plan.snapshot and measured.accumulating and not self.guard.has_finite_gradients():
            is_suspect = self._accumulation_wait.awaits_update(
                measured, snapshot_step=self._snapshotter.last_snapshot.step
            )
            return self._snapshotter.plan(
                dataclasses.replace(measured, suspect_gradients=is_suspect)
            )
        return plan

    def _coordinate(self, locate: Locate, measured: schedule.Measurements) -> None:
        """Decide whether to save or stop at a coordination point, and do so."""
        if measured.resume_mismatch:
            self._conclude_resume_check()
        if measured.servers_changed and self._servers is not None:
            self._servers.agree()
        measured = self.epoch_restriction.advance(measured)
        with self._steps.counter.saving():
            measured = self._snapshotter.advance_checkpoints(measured)
        measured = self._postpone_in_accumulation(measured)

        plan = self._plan_with_checks(measured)
        self._step_recorder.interval = plan.digest_interval
        self._step_recorder.has_accelerator = bool(measured.has_accelerator)
        starts_test = measured.is_resumable and self._resume_check.is_test_due(self.step)
        takes_snapshot = plan.snapshot or starts_test
        if takes_snapshot:
            # This wait is training time. If it hangs, the agent must remain free to save the
            # previous snapshot.
            self._steps.queue.wait_for_current_stream()

        if plan.stop:
            self._prepare_stop(plan, measured)
        if takes_snapshot:
            evaluation = self.keep_best.take() if measured.evaluated else {}
            with self._steps.counter.saving():
                self._snapshot_builder.take_snapshot(
                    self._items,
                    lambda: self._live_state.read(locate),
                    checkpoint=plan.checkpoint,
                    evaluation=evaluation,
                    planned=plan.stop or starts_test,
                )
            self._update_resume_test(starts_test=starts_test)
        if plan.stop:
            self._complete_stop(plan, measured)

        self._steps.start_next_measurement()
        self._next_coordination_step = plan.next_coordination

    def _update_resume_test(self, *, starts_test: bool) -> None:
        if starts_test and not self._snapshotter.intervals.in_memory:
            raise UsageError(
                "--test-resume needs snapshots in memory",
                hint="raise --snapshot-memory, or omit the test",
            )
        # A snapshot within the tested steps ends the test. If the script continues after the
        # signal, it starts again.
        if starts_test or self._resume_check.is_testing:
            self._resume_check.start_test(self.step)

    def _prepare_stop(self, plan: schedule.SavePlan, measured: schedule.Measurements) -> None:
        if self._resume_check.awaits_verdict:
            self._conclude_resume_check()
        if not plan.snapshot:
            self.group.report(
                f"warning: step {self.step} is not saved before stopping, because its "
                "accumulated gradients are not finite or not complete; a resume continues from "
                "the previous saved state"
            )
        self._final_save.start(measured, checkpoint_step=self._snapshotter.last_checkpoint.step)

    def _complete_stop(self, plan: schedule.SavePlan, measured: schedule.Measurements) -> None:
        """Wait for the final save, and then let the stop signal reach the script."""
        # A script that handles the signal may run further steps differently.
        self._step_recorder.checkpoint_record = None
        message = f"saved step {self.step} before stopping" if plan.checkpoint else None
        is_committed = self._final_save.wait(message)
        self._final_save.end(is_saved=plan.checkpoint and is_committed)
        if measured.stop_requested:
            self._stop_handshake.wait_for_signal()
        else:
            self.sigterm.deliver()
