"""What a rank does at the start of a training, after a step, at a stop and at the end."""

from __future__ import annotations

import math
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any

import torch
from msgspec.structs import replace

from reknit._compat import torch_internals
from reknit._utils import log
from reknit._utils.errors import CheckpointError, UsageError
from reknit._utils.formatting import format_count
from reknit.checkpoint.description import LOOP_STATE_KEY
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import Milestone, MilestoneReached, TrainerOutput
from reknit.worker.process import agent_channel, script_runner, step_counter
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints, Wait
from reknit.worker.state.checkpoints.step_record import CheckpointRecord, read_trace
from reknit.worker.state.group import Group
from reknit.worker.state.items.capture import capture, describe_stale, describe_unsaved
from reknit.worker.state.items.items import Items, OptimizerSteps, Options
from reknit.worker.state.items.modules import BucketOrders
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.saved import SavedState
from reknit.worker.state.tensors.tensor_bytes import checksums

from . import resizing
from .accumulation import declared_batch
from .checks.guard import LossWatcher, NumericalGuard
from .checks.resume_check import ResumeCheck, StepRecorder
from .history_requests import HistoryRequests
from .resizing import BatchWatcher
from .schedule import Measurements, ResizeWindow, SavePlan, Schedule
from .snapshots.base_tracker import BaseTracker
from .snapshots.replicated import ReplicatedSnapshots
from .steps import Steps
from .stopping import AgentLink
from .trainings import (
    FoundState,
    RankState,
    Trainings,
    copy_to_host,
    fits_in_memory,
    unsaved_weights_error,
)

Locate = Callable[[], tuple[bytes, Any]]
"""Returns the serialized position of the open loops, and their saved values."""

_COLLECTIVE_AFTER_BREAK = (
    "a state_dict() runs a collective, which is unsafe after `break` or an exception; declare "
    "the module or optimizer itself, or end the loop through its iterable, for example with "
    "itertools.takewhile"
)

# A stop waits for its further step for this time plus two usual steps.
_FURTHER_STEP_SECONDS = 5.0

_log = log.get("state")


class Session:
    """Saves and resumes all trainings of one rank under ``reknit run``.

    For each training, the loops call:

    1. :meth:`start_training`, and :meth:`restored` once they have loaded its result.
    2. :meth:`iteration_starts` and :meth:`step_completed` around each step.
    3. :meth:`loop_ended`, or :meth:`hold_final_state` if the loop exits early.
    4. :meth:`end_training`.

    The ranks communicate about once per second, at a coordination point. Code that can run a
    collective branches only on values that are equal on all ranks, such as the all-reduced
    ``Measurements``. A method does not return if the ranks stop, roll back or restart in it.

    The constructor is collective.
    """

    def __init__(self, agent: socket.socket) -> None:
        self.context = context = from_env(WORKER, WorkerContext)
        self.group = group = Group(context.host)
        self._socket = agent
        self._steps = Steps(self._on_device_completed)
        self._saving = self._steps.counter.saving  # Counts a block's time as saving.
        self.step_work: float | None = None  # The loops set this before the first step.
        self._restored_step: int | None = None
        self._is_unfinished: bool | None = None
        self._left_step: int | None = None  # Set if the script has left the training early.

        self.attached = agent_channel.attach(agent, self._steps.counter.descriptor)
        self._report_milestone("setup", step=0)
        attached = HistoryRequests(group, agent, self.attached, context).apply()
        self._has_new_skips = attached.history.skipped_steps != self.attached.history.skipped_steps
        self.attached = attached
        self._reached_step = attached.reached_step  # The highest step of any earlier attempt.

        self._memory = ReplicatedSnapshots(group, agent, attached, context)
        agent_channel.send(agent, agent_channel.Peers(attached.generation, self._memory.addresses))
        self._checkpoints = Checkpoints(
            group,
            agent,
            context,
            attached.event_log,
            announced=attached.latest_checkpoint,
            setup_seed=attached.setup_seed,
        )
        self._base = BaseTracker(group)
        finder = self._checkpoints.finder
        self.trainings = Trainings(group, context, attached, self._memory, finder)
        self._schedule = Schedule(
            CheckpointSchedule(attached.checkpoint_steps, attached.checkpoint_seconds),
            now=time.monotonic(),
        )

        self._agent = AgentLink(agent, self._checkpoints, grace=context.grace)
        self.epoch_restriction = resizing.EpochRestriction(group, self._agent)
        self.batch_planner = resizing.BatchPlanner(group)
        self.resize_window: Callable[[], ResizeWindow] = lambda: ResizeWindow.ALWAYS
        self.next_batch_digest: Callable[[], int] = lambda: 0
        self.hold_open_loop: Callable[[], None] = lambda: None

        self._items = Items({})
        self.optimizer_steps = OptimizerSteps()
        self.bucket_orders = BucketOrders(self._items.modules, group.report)
        # Only an attempt that starts the run warns about stale gradients, to avoid repetitions.
        self._reports_stale_gradients = attached.reached_step == 0
        self._losses = LossWatcher(group, agent, context.run, finder.latest_step_up_to)
        self.resume_check = ResumeCheck(
            group, agent, attached, context, before_restart=self._wait_for_saves
        )
        self._recorder = StepRecorder(self.resume_check, self._memory, self._steps)
        self.guard = NumericalGuard(
            group,
            agent,
            attached,
            confirm_reads=self._steps.check_collectives,
            before_rollback=self._before_rollback,
        )
        script_runner.error_handlers.append(self._on_error)
        script_runner.exit_handlers.append(self._before_exit)

    @property
    def step(self) -> int:
        """The number of steps that the host has launched, including those before a restart."""
        return self._steps.launched

    @property
    def follows_rollback(self) -> bool:
        """Whether this attempt has started with a requested or an automatic rollback, or a skip."""
        rollback = self.attached.history.rollback
        is_requested = rollback is not None and rollback.generation == self.attached.generation
        return is_requested or self._has_new_skips or self.guard.replay is not None

    # The start of a training

    def prepare_trainer(self) -> bool:
        """Read the next training's batch plan, and return whether it has a saved state.

        A Trainer needs both before :meth:`start_training`, to adapt its accumulation. Collective.
        """
        has_saved_state = self.trainings.has_state_for_next()
        header = self.trainings.find_header_for_next() if has_saved_state else None
        self.batch_planner.prepare(self.trainings.number + 1, header)
        return has_saved_state

    def start_training(self, items: Items, options: Options) -> SavedState | None:
        """Return the state that the loops must load and then close, if any. Collective."""
        self._set_items(items)
        if self._agent.has_stopped:
            return None

        is_first = self.trainings.number == 0
        # Once a training has run in this process, the script is past everything that was saved.
        may_have_saved_state = is_first or self.trainings.is_skipped
        if not is_first:
            self.group.renew()
            self._save_held_state()
            self._losses.start_training(self.step)
        self._left_step = None
        self.trainings.start_next(items, options.max_trainings)
        self.guard.start_training(items, replicas_may_differ=options.replicas_may_differ)
        self._schedule.start_training(options.snapshot_every or self.attached.snapshot_steps)
        self._memory.replication_seconds = 0.0
        self._steps.reset_timer(time.monotonic())

        saved = None
        if may_have_saved_state:
            found = self.trainings.find_state(
                items,
                fixed_interval=self._schedule.snapshot_steps is not None,
                is_rollback=self.guard.replay is not None,
            )
            if found is None:
                self._start_from_beginning()
            else:
                saved = found.saved
                self._resume(found)
        self._base = BaseTracker(self.group, saved)
        resizing.restrict_for_schedulers(items, saved, self.group)
        return saved

    def _set_items(self, items: Items) -> None:
        self._items = items
        self.bucket_orders.modules = items.modules
        self.optimizer_steps.search_again()
        self.batches = BatchWatcher(items, self.optimizer_steps, self.group, self.resume_check)
        self.resume_check.items = items

    def _start_from_beginning(self) -> None:
        self.resume_check.start(None, {})
        if self._memory.inherited.copies:
            self.group.report(
                "warning: no complete snapshot or checkpoint exists, so training starts again"
            )
        self.group.report(
            "State is saved to memory, so a failure costs only the steps since the latest snapshot"
        )
        self._count_from(self.step)
        self.restored()

    def _resume(self, found: FoundState) -> None:
        """Move the counters and checks to a saved step. The loops load the items later."""
        saved = found.saved
        resizing.restrict_for_resume(saved, self._items, self.group)
        if saved.resized and saved.header.inside_accumulation:
            self.resume_check.note_caveat(
                f"a training ended inside a gradient accumulation at step {saved.step}",
                "If the script applies these gradients later, they are weighted for the previous "
                "world size.",
            )
        self._losses.restore(saved.losses)
        if self.trainings.is_skipped:
            self._steps.skip_to(saved.step)
            return
        self._count_from(saved.step)
        self._schedule.stable_since = time.monotonic() - saved.header.uptime
        self.guard.resume(saved)

        # A trace has the original digests of the steps that will be repeated. It is of no use after
        # a resize, which changes all digests.
        if found.directory:
            self.group.report(f"resuming after step {saved.step} from checkpoint {found.directory}")
            trace = {} if saved.resized else read_trace(self.context, found.directory, self.group)
        else:
            inherited = self._memory.inherited
            snapshot = saved.header.snapshot
            self._memory.latest = snapshot
            self._steps.counter.store_snapshot_step(saved.step)
            # If the interval counted from the restart, frequent failures would prevent checkpoints.
            step, age = self._checkpoints.finder.latest_step_and_age()
            self._schedule.record_checkpoint(step, time.monotonic() - age)
            self._reached_step = max(self._reached_step, inherited.last_step_since(snapshot))
            repeated = format_count(self._reached_step - saved.step, "completed step")
            self.group.report(f"resuming after step {saved.step} from memory, repeating {repeated}")
            trace = {} if saved.resized else inherited.read_digests(found.copies[self.group.rank])
        self.resume_check.start(saved, trace)

    def _count_from(self, step: int) -> None:
        """Continue as if a snapshot had just been taken at ``step``."""
        self._steps.start_at(step)
        self._schedule.record_checkpoint(step, self._schedule.checkpoint_time)
        self._schedule.snapshot_step = self._recorder.snapshot_step = step
        self.guard.good_step = step
        self.optimizer_steps.start_at(step)

    def restored(self) -> None:
        """Record that the loops have returned to their saved position."""
        if self._restored_step is None and not self.trainings.is_skipped:
            self._restored_step = self.step
            self._report_milestone("restore", self.step, max(0, self._reached_step - self.step))

    def set_looping(self, *, looping: bool) -> None:
        """Hold back stop signals while the script is in its outermost loop, where it can save."""
        self.complete_stop()
        if looping and not self._agent.has_stopped:
            self._agent.enter_loop()
            return
        # Polling fails after a device failure, but the agent must still be notified.
        with suppress(RuntimeError):
            self._steps.poll()
        self._agent.leave_loop()

    def set_unfinished(self, is_unfinished: bool) -> None:
        """Record whether a step has started since the latest final state was taken."""
        if is_unfinished != self._is_unfinished:
            self._is_unfinished = is_unfinished
            # The agent is notified now, because `os._exit` would skip an exit handler.
            agent_channel.send(self._socket, agent_channel.TrainingChanged(is_unfinished))

    def report_output(self, output: TrainerOutput) -> None:
        """Publish where the Trainer of rank 0 writes its result."""
        if self.group.rank == 0:
            agent_channel.send(self._socket, agent_channel.OutputChanged(output))

    def protecting_workers(self, loader: object) -> AbstractContextManager[None]:
        """Make the ``DataLoader`` workers that start in this context ignore a deferred signal."""
        return self._agent.signals.protecting_workers(loader)

    # Steps

    def iteration_starts(self, item: object) -> None:
        """Record the item that a loop is about to yield."""
        step = self.step
        self.optimizer_steps.observe(self._items, step)
        is_first = self.optimizer_steps.is_first_accumulation(self._items, step)
        self._steps.counter.store_first_accumulation(is_first)
        if not self._agent.has_stopped or self._agent.is_postponed:
            self._recorder.record_batch(step + 1, item)

    def step_completed(
        self, locate: Locate, *, irregular: bool, resumable: bool, is_later_epoch: bool
    ) -> None:
        """Count and verify a step, and run a coordination point if one is due. Collective.

        Args:
            irregular: Whether earlier steps do not predict the duration of this one, as at the
                start of a loop. A coordination point then follows immediately.
            resumable: Whether a restarted script could return to this position.
            is_later_epoch: Whether the step's loop has run before.
        """
        if self._agent.is_postponed:
            with suppress(RuntimeError):  # The loss of a rank must not turn a stop into a failure.
                self._recorder.record_step_after_stop(self.step + 1, self.group)
            self.complete_stop()
        if self._agent.has_stopped:
            return
        if irregular:
            self._steps.use(self._items.device())
        step = self._steps.advance()
        self.guard.check_replayed_step(step)
        if irregular:
            self._steps.wait()

        unconfirmed = self._recorder.record_step(step)
        self.resume_check.step_completed(step, is_later_epoch=is_later_epoch)

        is_scheduled = step >= self._schedule.next_point or self.resume_check.is_test_due(step)
        if irregular or unconfirmed or is_scheduled:
            measured = self._prepare_and_measure(resumable=resumable)
            # The all-reduce proves that all ranks have completed the step with valid results.
            if unconfirmed:
                self._recorder.store_confirmed(step, unconfirmed)
            self._coordinate(locate, measured)

    def offer_resize(self, locate: Locate, *, resumable: bool) -> None:
        """Save and stop before an epoch if a resize is waiting for that point. Collective."""
        if self._agent.has_stopped or not self.epoch_restriction.is_active:
            return
        # Preparing for a snapshot has side effects, so first check whether the resize can happen.
        if self._measure(postpone=not resumable).allows_deferred_resize:
            self._coordinate(locate, self._prepare_and_measure(resumable=resumable))

    def inner_loop_starts(self, locate: Locate, *, resumable: bool) -> None:
        """Coordinate before an epoch if a save is waiting for an update. Collective.

        The update may have followed the previous epoch's last batch, where no snapshot is taken.
        """
        if self._schedule.awaits_update and not self._agent.has_stopped:
            self._coordinate(locate, self._prepare_and_measure(resumable=resumable))

    def mark_trainer_save(self) -> None:
        """Make a snapshot due, because a Trainer has saved its own checkpoint."""
        self._schedule.trainer_saved = True

    def _on_device_completed(self, step: int) -> None:
        if step - 1 == self._restored_step:
            self._report_milestone("first_step", step)
        if step == self._reached_step:
            self._report_milestone("repeated_steps", step)
        self._memory.journal.record(step, digests=None)

    def _report_milestone(self, milestone: Milestone, step: int, repeated_steps: int = 0) -> None:
        """Report the end of a phase of the restart, whose duration ``reknit report`` shows."""
        if self.group.rank != 0:
            return
        event = MilestoneReached(
            run=self.context.run,
            generation=self.attached.generation,
            milestone=milestone,
            step=step,
            repeated_steps=repeated_steps,
            saving_seconds=step_counter.read(self._steps.counter.descriptor).saving_before,
            step_work=self.step_work,
            setup_seed=self.attached.setup_seed,
        )
        with suppress(OSError):  # A lost timing report must not interrupt the training.
            agent_channel.send(self._socket, agent_channel.MilestonePassed(event))

    # Coordination points. All of these methods are collective.

    def _prepare_and_measure(self, *, resumable: bool) -> Measurements:
        self._checkpoints.continue_training()
        awaits_buckets = self.bucket_orders.rebuild_and_should_postpone()
        return self._measure(
            postpone=awaits_buckets or not resumable,
            has_unreduced_gradients=self._items.has_unreduced_gradients(),
        )

    def _measure(self, *, postpone: bool, has_unreduced_gradients: bool = False) -> Measurements:
        """All-reduce what each rank has observed, such as a stop request that only it received."""
        step = self.step
        agent = self._agent
        schedule = self._schedule
        # Limit the steps that are queued on the device, because a stop would have to wait for all
        # of them. One step may remain, so that the device stays busy.
        self._steps.use(self._items.device())
        self._steps.wait(remaining=1)
        agent.poll()
        agent.announce(looping=True)  # The script may have replaced a signal handler.

        accumulating = has_unreduced_gradients
        if not accumulating:
            self.optimizer_steps.observe(self._items, step)
            accumulating = self.optimizer_steps.is_accumulating(self._items, step)
        update_interval = self.optimizer_steps.longest_interval
        may_resize = False
        if accumulating:
            # The current accumulation can be longer than all observed ones, as after a resize.
            update_interval = max(update_interval, self.batches.expected_iterations())
            has_node_range = self.context.min_nodes < self.context.max_nodes
            may_resize = schedule.in_memory and (has_node_range or declared_batch() is not None)

        now = time.monotonic()
        local = Measurements(
            step=step,
            lowest_step=step,
            step_seconds=self._steps.seconds_per_step(now),
            snapshot_seconds=schedule.snapshot_seconds + self._memory.replication_seconds,
            digest_seconds=self._recorder.seconds,
            since_snapshot=now - schedule.snapshot_time,
            since_checkpoint=now - schedule.checkpoint_time,
            uptime=now - schedule.stable_since,
            must_postpone_save=postpone or has_unreduced_gradients,
            is_snapshot_pinned=self.resume_check.pins_snapshot or self.guard.is_replaying(step),
            incomplete_update=self.batches.meter.is_unconfirmed,
            stop_requested=agent.stop is not None,
            signaled=agent.signals.pending is not None,
            stop_timeout=agent.accumulation_timeout(now),
            saver_running=agent.saver == "running",
            saver_succeeded=agent.saver == "succeeded",
            trainer_saved=schedule.trainer_saved,
            writing=self._checkpoints.is_writing(),
            requested_step=agent.requested_step,
            accumulating=accumulating,
            update_step=self.optimizer_steps.update_step,
            update_interval=update_interval,
            may_resize=may_resize,
            resize_window=self.resize_window(),
            resize_deferred=agent.is_resize_deferred,
            resume_mismatch=self.resume_check.has_mismatch(),
            non_finite_loss=self.guard.needs_early_check(),
            loss_priority=self._losses.priority,
            has_accelerator=self._steps.device is not None,
        )
        # Under torchrun, the ranks would wait for a late rank in the script's next collective, so
        # this all-reduce normally has the script's timeout. After a loop's last step, where
        # `postpone` is set, the script may run no further collective, so the ranks wait longer. A
        # loop without a length does not reveal its last step, so they also wait longer at the step
        # after which the previous attempt has ended.
        is_patient = postpone or step == self._reached_step
        measured = Measurements.unpack(self.group.maximum(local.pack(), is_patient=is_patient))
        self._losses.select(measured.loss_priority)
        measured.check_steps_are_equal()
        return measured

    def _coordinate(self, locate: Locate, measured: Measurements) -> None:
        """Decide whether to save or stop, and do so."""
        if measured.resume_mismatch:
            self.resume_check.conclude()
        if self.epoch_restriction.advance(measured):
            measured.stop_requested = True
        with self._saving():
            measured.writing = self._advance_checkpoints(measured)
        if measured.non_finite_loss:  # Check this before a snapshot can replace the good one.
            self.guard.roll_back_if_non_finite(self.step)

        plan = self._schedule.plan(measured, is_test_due=self.resume_check.is_test_due(self.step))
        if plan.snapshot and measured.accumulating and not self.guard.has_finite_gradients():
            plan = self._schedule.plan_for_non_finite_gradients(plan, measured)
        self._recorder.interval = self._schedule.digest_interval(measured)
        self._recorder.has_accelerator = measured.has_accelerator

        if plan.snapshot or plan.starts_test:
            # If the step hangs here, no final save has been announced yet, so the agent can still
            # write the previous snapshot to storage.
            self._steps.wait_for_current_stream()
        if plan.stop:
            self._stop(locate, measured, plan)
        else:
            self._save(locate, measured, plan)
        self._steps.restart_timer(time.monotonic())

    def _advance_checkpoints(self, measured: Measurements) -> bool:
        """Commit a checkpoint whose files are complete, and return whether one is in progress."""
        checkpoints = self._checkpoints
        if measured.stop_requested and measured.saver_succeeded:
            checkpoints.cancel()  # The agents have already written the latest snapshot.
        if measured.writing:
            checkpoints.warn_if_slow()
        # If a checkpoint is due at this step, wait briefly for the previous one, so that the new
        # one gets exactly the configured step. A stop has no time for that wait.
        if measured.step >= self._schedule.due_step and not measured.stop_requested:
            return not checkpoints.wait(Wait.BRIEFLY)
        if checkpoints.has_pending and not measured.writing:
            checkpoints.conclude_oldest()
            return checkpoints.has_pending
        return measured.writing

    # Snapshots

    def _save(self, locate: Locate, measured: Measurements, plan: SavePlan) -> None:
        """Take the snapshot that a plan contains, if any."""
        if not plan.snapshot and not plan.starts_test:
            return
        with self._saving():
            self._take_snapshot(
                lambda: self._capture_and_check(locate, measured),
                measured,
                checkpoint=plan.checkpoint,
                planned=plan.stop or plan.starts_test or measured.trainer_saved,
            )
        if plan.starts_test and not self._schedule.in_memory:
            raise UsageError(
                "--test-resume needs snapshots in memory",
                hint="raise --snapshot-memory, or omit the test",
            )
        # A test replays from the latest snapshot, so any further snapshot starts it again.
        if plan.starts_test or self.resume_check.test:
            self.resume_check.start_test(self.step)

    def _take_snapshot(
        self,
        read: Callable[[], RankState],
        measured: Measurements,
        *,
        checkpoint: bool,
        planned: bool,
        is_result: bool = False,
    ) -> None:
        """Copy the state to host memory. Its replica and checkpoint follow in the background.

        A restart may return to the previous snapshot, unless this one is ``planned``.
        """
        step = self.step
        schedule = self._schedule
        self._checkpoints.drop_superseded()  # Each queued checkpoint holds a snapshot in memory.
        start_time = time.monotonic()
        captured, position = read()
        is_first = not is_result and not schedule.has_snapshot
        if (
            is_first
            and self.group.rank == 0
            and (warning := describe_unsaved(self._items, captured))
        ):
            self.group.report(warning)

        header = Part(
            step=step,
            rank=self.group.rank,
            world_size=self.group.size,
            seconds_since_previous=start_time - schedule.snapshot_time,
            uptime=measured.uptime if measured.is_stopping else 0.0,
            inside_accumulation=measured.accumulating,
            planned=planned,
            loop_ended=is_result and not planned,
            is_result=is_result,
            losses=self._losses.history_to_save(),
        )
        if self.group.rank == 0:
            header = replace(
                header,
                final_checkpoints=tuple(self.trainings.final_checkpoints[:-1]),
                batch_plans=dict(self.batch_planner.plans),
                labels=self.trainings.labels.to_save(),
            )
        description = self._base.mark(self.guard.annotate(captured.description))
        captured.description = replace(description, conditions=self.resume_check.conditions())
        contents = self._memory.divide(captured, position, header)

        # After a failed collective, including one in a `state_dict()`, tensors have wrong values.
        # The check must follow the read, and precede the write, which replaces a good snapshot.
        self._steps.check_collectives()
        # The agent must know the usable world sizes before a restart can find this snapshot.
        resizing.restrict_for_snapshot(contents.part, self._items, self.group)
        written = self._memory.store(
            contents, leaving=self._agent.is_leaving, in_use=self._checkpoints.snapshots_in_use
        )
        schedule.in_memory = self._memory.fits
        if schedule.in_memory:
            self._steps.counter.store_snapshot_step(step)
        if checkpoint and not self.context.checkpoints:
            schedule.record_checkpoint(step, start_time)  # It would otherwise stay due.
            checkpoint = False
        if self.context.checkpoints and not measured.is_stopping and not is_result:
            checkpoint |= self._base.is_due(self._checkpoints, can_wait=schedule.in_memory)
        if checkpoint and written is None:
            # The snapshot exceeds the memory budget, but a checkpoint needs a temporary copy. The
            # earlier checkpoints finish first, because two copies may not fit into memory.
            self._checkpoints.commit_and_wait()
            written = contents.copy()

        now = time.monotonic()
        # Later snapshots reuse the memory, so its allocation does not predict their cost.
        schedule.record_snapshot(step, now, now - start_time - self._memory.allocation_seconds)
        _log.debug(
            "snapshot taken", step=step, rank=self.group.rank, seconds=schedule.snapshot_seconds
        )
        self._recorder.snapshot_step = step
        if written is None:
            return
        self.guard.good_step = self.resume_check.saved_step = step
        if checkpoint:
            self._checkpoints.start([written], is_stopping=measured.is_stopping)
            schedule.record_checkpoint(step, now)
            self._recorder.record = CheckpointRecord(self.group, *self._checkpoints.watch_newest())

    def _capture(self, locate: Locate) -> RankState:
        """Serialize the items and the position of the loops, without copying any tensor."""
        position, loop_values = locate()
        self.trainings.labels.discard_changed(self._items.values)
        captured = capture(self._items, {**self._items.values, LOOP_STATE_KEY: loop_values})
        return RankState(captured, position)

    def _capture_and_check(self, locate: Locate, measured: Measurements) -> RankState:
        """Return the state with its checksums, or roll back if it is faulty. Collective."""
        captured, position = self._capture(locate)
        captured.checksums = computed = checksums(captured.tensors)
        self.guard.scan_tensors({key: computed[index] for key, index in captured.indices.items()})
        self.guard.roll_back_if_faulty(self.step)
        self._base.update(captured, computed, self._items)
        if self._reports_stale_gradients and self.group.rank == 0 and not measured.accumulating:
            applied = self.optimizer_steps.applied_gradients(self._items)
            if advice := describe_stale(applied, captured):
                self._reports_stale_gradients = False
                self.group.report(advice)
        return RankState(captured, position)

    # Stops and rollbacks. All of these methods are collective.

    def _stop(self, locate: Locate, measured: Measurements, plan: SavePlan) -> None:
        """Save the current step, wait for its commit, and let the stop signal reach the script.

        The ranks stop even if the commit fails. The agents then try to save the snapshot.
        """
        self.resume_check.training_stops()
        if not plan.snapshot:
            self.group.report(
                f"warning: step {self.step} is not saved before stopping, because its "
                "accumulated gradients are not finite or not complete; a resume continues from "
                "the previous saved state"
            )
        self._start_final_save(measured)
        self._save(locate, measured, plan)
        message = f"saved step {self.step} before stopping" if plan.checkpoint else None
        is_committed = self._wait_for_saves(message)
        self._end_final_save(is_saved=plan.checkpoint and is_committed)
        if plan.snapshot and plan.checkpoint and is_committed:
            # Record the digest of the next batch, so that the resume can be verified. Loading that
            # batch can fail or take long, so it must follow the commit. The loss of a rank during
            # the load must not turn the stop into a failure.
            with suppress(RuntimeError):
                # The batch is loaded only if no rank's script handles SIGTERM. Such a handler would
                # run late, and could save the loader's position after the extra batch.
                has_no_handler = signal.SIGTERM in self._agent.signals.replaced_defaults
                if self.group.is_true_on_all(has_no_handler):
                    self._recorder.record_next_batch(self.step, self.next_batch_digest())
                self.group.barrier()
                if seconds := self._time_for_further_step(measured):
                    self._agent.postpone_signal(seconds)
                    return
        # Stop recording digests. If the script handles the signal and continues, its further steps
        # may differ from those after a resume.
        self._recorder.record = None
        if measured.stop_requested:
            self._agent.wait_for_signal()
        else:
            self._agent.signals.deliver()  # The signal was sent directly to some of the ranks.

    def _time_for_further_step(self, measured: Measurements) -> float:
        """Return the seconds for a step that the resume can compare, or 0 to omit that step.

        After a resize or `reknit restart`, other sizes or code would prevent the comparison.
        """
        agent = self._agent
        agent.poll()
        needed = 2 * measured.step_seconds
        # Only an agent's signal can end a step that takes too long.
        has_request = measured.stop_requested or agent.stop is not None
        timeout = self.group.minimum(
            agent.accumulation_timeout(time.monotonic()) if has_request else 0
        )
        if self.context.min_nodes < self.context.max_nodes:
            keeps_size = self.group.is_true_on_all(agent.is_leaving)
        else:
            keeps_size = not self.group.is_true_on_all(not agent.is_leaving)
        return (
            min(timeout, _FURTHER_STEP_SECONDS + needed) if keeps_size and needed < timeout else 0
        )

    def complete_stop(self) -> None:
        """Let the signal of a stop that is running its further step arrive. Not collective."""
        if self._agent.is_postponed:
            self._agent.wait_for_signal()

    def _start_final_save(self, measured: Measurements) -> None:
        """Keep the agent from saving an older snapshot, and cancel a checkpoint that is too slow.

        The grace period may suffice for only one checkpoint. The earliest node's deadline applies.
        """
        agent_channel.send(self._socket, agent_channel.FinalSaveStarted())
        if not measured.stop_requested or not self._checkpoints.has_pending:
            return
        if self._checkpoints.hurry():
            # The pending checkpoint is writing the frozen base. If it were canceled, the final
            # checkpoint would have to write that base again.
            return
        timeout = self.group.minimum(self._agent.checkpoint_timeout(measured.since_checkpoint))
        with self._saving():
            if math.isfinite(timeout) and not self._checkpoints.wait_for_writes(timeout):
                self._checkpoints.cancel()
                self.group.report(
                    f"cancelled the checkpoint of step {self._schedule.checkpoint_step} to save a "
                    "later step"
                )

    def _wait_for_saves(self, success_message: str | None = None) -> bool:
        """Wait for all replicas and checkpoints, and return whether the latest was committed."""
        with self._saving():
            self._memory.wait_for_replication()
            is_committed = self._checkpoints.commit_and_wait()
            if is_committed and success_message is not None:
                self.group.report(success_message)
            self.group.exit_barrier()  # No rank may exit before all have the result of the commit.
        return is_committed

    def _end_final_save(self, *, is_saved: bool) -> None:
        """Report whether the latest snapshot has a checkpoint. If not, the agent may write one."""
        snapshot = self._memory.latest if is_saved else None
        agent_channel.send(self._socket, agent_channel.FinalSaveEnded(snapshot))

    def _before_rollback(self) -> None:
        """Secure the latest good state, and discard the digests of the suspect steps after it."""
        self._memory.journal.discard_digests()
        with self._saving():
            self._memory.wait_for_replication()
            self._checkpoints.wait(Wait.UNTIL_STALLED)
            if self._recorder.record:
                self._recorder.record.discard_after(self.guard.good_step)
        self._end_final_save(is_saved=False)
        self.group.exit_barrier()

    # The end of a training

    def loop_ended(self, locate: Locate, *, resumable: bool) -> None:
        """Save the final state of a training that has run to its end. Collective.

        ``resumable`` is whether the code after the loop needs only saved state. If not, a restart
        prefers the previous snapshot, so that the last iteration assigns its variables again.
        """
        if self.trainings.is_skipped or self._agent.has_stopped:
            return
        measured = self._measure_at_end()
        self._save_result(
            lambda: self._capture_and_check(locate, measured), measured, resumable=resumable
        )
        self.guard.end_replay(self.step)

    def finish_saving(self) -> None:
        """Complete the saves in progress, because a Trainer is stopping early. Collective."""
        if self._agent.has_stopped:
            return
        self.resume_check.training_stops()
        self._wait_for_saves()

    def hold_final_state(self, locate: Locate, started_step: int, *, on_all_ranks: bool) -> None:
        """Copy the state of a loop that exits early. The next training or the exit saves it.

        The ranks cannot save here, because a ``break`` looks like an exception on a single rank.
        This method is collective only if all ranks are known to call it.
        """
        is_exiting = self._agent.is_terminating or sys.is_finalizing()
        if is_exiting or self.trainings.is_skipped or self._agent.has_stopped:
            return
        self._left_step = max(self.step, started_step)
        self.group.announce(self._exit_meeting)
        # The loop may have exited within a step that has already changed the weights.
        unfinished_step = self.step + 1
        try:
            self._steps.check_collectives()  # Reading a tensor would hang after a failure.
            self.guard.scan_tensors(cached_checksums={})
            if not on_all_ranks:
                self.guard.roll_back_if_locally_faulty(unfinished_step)
            if on_all_ranks or self.group.size == 1:
                live = self._capture(locate)
            else:
                # A collective would hang, or be paired with one of another rank's training step.
                with torch_internals.rejecting_collectives(_COLLECTIVE_AFTER_BREAK):
                    live = self._capture(locate)
            copy = copy_to_host(live)
            self._steps.check_collectives()  # A failure during the copy would corrupt it.
            self.trainings.held = copy
        except Exception as error:  # noqa: BLE001
            # The script may be failing, and its own error must be reported.
            self.trainings.hold_error = (
                f"rank {self.group.rank} failed to copy it: {type(error).__name__}: {error}"
            )
        if on_all_ranks:
            self.guard.roll_back_if_faulty(unfinished_step)

    def _save_held_state(self) -> None:
        """Give the previous training a final checkpoint, so that a restart can skip it."""
        held = self.trainings.take_held()
        if held is not None:
            # The ranks could not compare their results at the `break`, so they do that now.
            self.guard.roll_back_if_faulty(self.step + 1)
            self._save_result(lambda: held, self._measure_at_end(), resumable=True)
        # A final state stays in host memory until it is written.
        has_memory = self.group.is_true_on_all(
            fits_in_memory(self._checkpoints.unsaved_final_bytes)
        )
        if not has_memory and not self._wait_for_saves():
            raise CheckpointError(
                f"failed to save the final state of training {self.trainings.number}, which "
                "cannot remain in memory",
                hint=f"check that {self.context.checkpoint_dir} is available and has free space",
            )

    @property
    def _exit_meeting(self) -> str:
        return f"exit/{self.attached.generation}/{self.trainings.number}"

    def _save_for_export(self, *, differs: bool) -> str | None:
        """Save the held state of a script that has succeeded, or return why that is impossible.

        The state may be from within a step, so the same command resumes an earlier one.
        """
        self.hold_open_loop()
        group, held, step = self.group, self.trainings.held, self._left_step
        if step is None:
            # A script that leaves before its resume is complete has trained nothing.
            return None if self._restored_step is None else "it has ended with an exception"
        try:
            group.meet(self._exit_meeting)
            if cause := group.first(
                "the resume differs" if differs else self.trainings.hold_error, str
            ):
                return str(cause)
            if not group.are_equal_on_all([step]):
                return "the ranks have left it in different steps"
            assert held is not None
            captured, position = held
            captured.description = self._base.mark(self.guard.annotate(captured.description))
            header = Part(step=step, rank=group.rank, world_size=group.size)
            contents = self._memory.divide(captured, position, header)
            if not group.is_true_on_all(fits_in_memory(contents.part.size)):
                return "there is not enough host memory"
            written = contents.copy()
            self._checkpoints.start([written], for_export=True)
            is_committed = self._checkpoints.commit_and_wait()
        except RuntimeError:
            return "not all ranks have left it and reached the end of the script"
        if not is_committed:
            directory = self.context.checkpoint_dir
            error = f"the final weights (step {step}) were not saved to {directory}"
            agent_channel.send(self._socket, agent_channel.ResultChanged(error))
        group.exit_barrier()
        return None

    def _measure_at_end(self) -> Measurements:
        self._steps.wait_for_current_stream()
        self._checkpoints.continue_training()
        measured = self._measure(postpone=True)
        if measured.resume_mismatch:
            self.resume_check.conclude()
        self.resume_check.training_ended(self.step)
        return measured

    def _save_result(
        self, read: Callable[[], RankState], measured: Measurements, *, resumable: bool
    ) -> None:
        """Write a final checkpoint. If the storage stalls, it continues in the background."""
        self._start_final_save(measured)
        with self._saving():
            # No later checkpoint can replace this one, so it is queued even if the storage is busy.
            self._checkpoints.wait(Wait.UNTIL_STALLED)
            self._take_snapshot(read, measured, checkpoint=True, planned=resumable, is_result=True)
            self.set_unfinished(False)
            self._memory.wait_for_replication()
            is_finished = False
            if self.context.checkpoints:
                self.trainings.final_checkpoints[-1] = self._checkpoints.newest_directory
                is_finished = self._checkpoints.finish_result()
            self._end_final_save(is_saved=is_finished)
            self.group.exit_barrier()  # The script may exit next.

    def end_training(self) -> None:
        """Release the items, so that the script can free their memory."""
        self._set_items(Items({}))
        self.guard.end_training()

    def _on_error(self, error: BaseException) -> None:
        # Skipping the step's samples cannot help if memory runs out after the optimizer step,
        # because the cause is then other code, such as an evaluation.
        if isinstance(error, torch.OutOfMemoryError) and not self.optimizer_steps.has_just_stepped:
            self.guard.roll_back_if_skip_may_help(self.step + 1, error)

    def _before_exit(self, exit_code: int) -> None:
        """Save what a successful script has left unsaved, and wait for unfinished commits."""
        mismatch = self.resume_check.flush()
        if exit_code != 0:
            self._checkpoints.wait_before_exit(exit_code)
            return
        unsaved = None
        if not self._agent.has_stopped:
            self.guard.end_replay()
            was_left = self._is_unfinished and not self.trainings.is_skipped
            if (
                was_left
                and self.context.checkpoints
                and (cause := self._save_for_export(differs=bool(mismatch)))
            ):
                unsaved = unsaved_weights_error(cause)
        if self.trainings.is_skipped:
            error = (
                f"the script ended after training {self.trainings.number}, but the saved run had "
                "started a later one; after a restart, a script must start the same trainings, "
                "including the finished ones; if it has omitted one, the files that it wrote "
                "since the restart may contain the weights of another training"
            )
            with suppress(OSError):  # The agent may already have exited.
                agent_channel.send(self._socket, agent_channel.ResultChanged(error))
        self._checkpoints.wait_before_exit(exit_code)
        if failure := mismatch or unsaved:
            with suppress(OSError):
                message = agent_channel.ResultChanged(f"{failure}; {failure.hint}")
                agent_channel.send(self._socket, message)
        self._losses.flush()
