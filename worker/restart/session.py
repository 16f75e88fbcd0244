"""What a rank does after each step: it coordinates with the other ranks, and takes snapshots.

``resuming.py`` starts a training, ``results.py`` ends it, and ``stops.py`` completes a stop.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace

from reknit._compat.torch_internals import enclose_shape_inference
from reknit._utils import log
from reknit._utils.errors import UsageError
from reknit.checkpoint.description import LOOP_STATE_KEY
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.config.child_process_env import worker_context
from reknit.events import Milestone, MilestoneReached, TrainerOutput
from reknit.worker.device.checksums import checksums
from reknit.worker.device.pinning import pinning_device
from reknit.worker.process import agent_channel, script_runner, step_counter
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints, Wait
from reknit.worker.state.checkpoints.step_record import CheckpointRecord
from reknit.worker.state.group import Group
from reknit.worker.state.items import random_state
from reknit.worker.state.items.capture import capture, describe_stale, describe_unsaved
from reknit.worker.state.items.items import Items, OptimizerSteps
from reknit.worker.state.items.modules import BucketOrders
from reknit.worker.state.snapshots.contents import CapturedState, PartContents, WrittenPart
from reknit.worker.state.snapshots.cost import SnapshotCost
from reknit.worker.state.snapshots.parts import Part

from . import resizing
from .accumulation import declared_batch
from .checks.guard import LossWatcher, NumericalGuard
from .checks.recorder import StepRecorder
from .checks.resume_check import ResumeCheck
from .history_requests import HistoryRequests
from .resizing import BatchWatcher
from .schedule import Measurements, ResizeWindow, SavePlan, Schedule
from .snapshots.base_tracker import BaseTracker
from .snapshots.replicated import ReplicatedSnapshots
from .steps import Steps
from .stopping import AgentLink
from .stops import Stops
from .trainings import Trainings

Locate = Callable[[], tuple[bytes, Any]]
"""Returns the serialized position of the open loops, and their saved values."""

_log = log.get("state")


class RankState(NamedTuple):
    """The serialized items of one rank, and the position of its loops."""

    captured: CapturedState
    position: bytes


class Session:
    """The parts with which one rank saves all its trainings under ``reknit run``.

    For each training, the loops call:

    1. ``resuming.start_training``, and :meth:`restored` once they have loaded its result.
    2. :meth:`iteration_starts`, :meth:`step_starts` and :meth:`step_completed` around each step.
    3. ``Results.loop_ended``, or ``Results.hold_final_state`` if the loop exits early.
    4. :meth:`end_training`.

    The ranks communicate about once per second, at a coordination point. Code that can run a
    collective branches only on values that are equal on all ranks, such as the all-reduced
    ``Measurements``. A method does not return if the ranks stop, roll back or restart in it.

    The constructor is collective.
    """

    def __init__(self, agent: socket.socket) -> None:
        self.context = context = worker_context()
        self.group = group = Group(context.host)
        self.socket = agent
        self.steps = Steps(
            self._on_device_completed, self._on_step_timed, has_peers=self.group.size > 1
        )
        self.saving = self.steps.counter.saving  # Counts a block's time as saving.
        self.step_work: float | None = None  # The loops set this before the first step.
        self.restored_step: int | None = None

        self.attached = agent_channel.attach(agent, self.steps.counter.descriptor)
        self._report_milestone("setup", step=0)
        attached = HistoryRequests(group, agent, self.attached, context).apply()
        self._has_new_skips = attached.history.skipped_steps != self.attached.history.skipped_steps
        self.attached = attached
        self.reached_step = attached.reached_step  # The highest step of any earlier attempt.

        self.memory = ReplicatedSnapshots(group, agent, attached, context)
        agent_channel.send(agent, agent_channel.Peers(attached.generation, self.memory.addresses))
        self.checkpoints = Checkpoints(
            group,
            agent,
            context,
            attached.event_log,
            announced=attached.latest_checkpoint,
            setup_seed=attached.setup_seed,
        )
        self.cost = SnapshotCost()
        self._steps_before_snapshot = 0, 0  # To restore if the latest snapshot turns out wrong.
        self.base = BaseTracker(group)
        finder = self.checkpoints.finder
        self.trainings = Trainings(group, context, attached, self.memory, finder)
        self.schedule = Schedule(
            CheckpointSchedule(attached.checkpoint_steps, attached.checkpoint_seconds),
            now=time.monotonic(),
        )

        self.agent = AgentLink(agent, self.checkpoints, grace=context.grace)
        self.stops = Stops(
            group,
            context,
            self.agent,
            self.checkpoints,
            self.memory,
            schedule=self.schedule,
            saving=self.saving,
        )
        self.epoch_restriction = resizing.EpochRestriction(group, self.agent)
        self.batch_planner = resizing.BatchPlanner(group)
        self.resize_window: Callable[[], ResizeWindow] = lambda: ResizeWindow.ALWAYS

        self.items = Items({})
        self.optimizer_steps = OptimizerSteps()
        self.bucket_orders = BucketOrders(self.items.modules, group.report)
        # Only an attempt that starts the run warns about stale gradients, to avoid repetitions.
        self._reports_stale_gradients = attached.reached_step == 0
        self.losses = LossWatcher(group, agent, context.run, finder.latest_step_up_to)
        self.resume_check = ResumeCheck(
            group, agent, attached, context, before_restart=self._before_restart
        )
        self.recorder = StepRecorder(self.resume_check, self.memory, self.steps)
        self.guard = NumericalGuard(
            group,
            agent,
            attached,
            confirm_reads=self.steps.check_collectives,
            before_rollback=self._before_rollback,
        )
        script_runner.error_handlers.append(self._on_error)

    @property
    def step(self) -> int:
        """The number of steps that the host has launched, including those before a restart."""
        return self.steps.launched

    @property
    def follows_rollback(self) -> bool:
        """Whether this attempt has started with a requested or an automatic rollback, or a skip."""
        rollback = self.attached.history.rollback
        is_requested = rollback is not None and rollback.generation == self.attached.generation
        return is_requested or self._has_new_skips or self.guard.replay is not None

    # The start of a training

    def prepare_trainer(self) -> bool:
        """Read the next training's batch plan, and return whether it has a saved state.

        A Trainer needs both before its training starts, to adapt its accumulation. Collective.
        """
        has_saved_state = self.trainings.has_state_for_next()
        header = self.trainings.find_header_for_next() if has_saved_state else None
        self.batch_planner.prepare(self.trainings.number + 1, header)
        return has_saved_state

    def set_items(self, items: Items) -> None:
        """Save and check these items from now on."""
        self.items = items
        self.bucket_orders.modules = items.modules
        self.optimizer_steps.search_again()
        self.batches = BatchWatcher(items, self.optimizer_steps, self.group, self.resume_check)
        self.resume_check.items = items

    def restored(self) -> None:
        """Record that the loops have returned to their saved position."""
        if self.restored_step is None and not self.trainings.is_skipped:
            self.restored_step = self.step
            if self.step:  # The saved generators already include the draws of that forward pass.
                enclose_shape_inference(partial(random_state.preserved, self.items.device()))
            self.memory.reuse_files(pinning_device(self.items.parameters()))
            self._report_milestone("restore", self.step, max(0, self.reached_step - self.step))

    def set_looping(self, *, looping: bool) -> None:
        """Hold back stop signals while the script is in its outermost loop, where it can save."""
        self.agent.complete_stop()
        if looping and not self.agent.has_stopped:
            self.agent.enter_loop()
            return
        # Polling fails after a device failure, but the agent must still be notified.
        with suppress(RuntimeError):
            self.steps.poll()
        self.agent.leave_loop()

    def report_output(self, output: TrainerOutput) -> None:
        """Publish where the Trainer of rank 0 writes its result."""
        if self.group.rank == 0:
            agent_channel.send(self.socket, agent_channel.OutputChanged(output))

    # Steps

    def iteration_starts(self, item: object) -> None:
        """Record the item that a loop is about to yield."""
        step = self.step
        self.optimizer_steps.start_iteration(self.items, step)
        is_first = self.optimizer_steps.is_first_accumulation(self.items, step)
        self.steps.counter.store_first_accumulation(is_first)
        if not self.agent.has_stopped or self.agent.is_postponed:
            self.recorder.record_batch(step + 1, item)

    def step_starts(self) -> None:
        """Prepare the checks of a body that may change the weights, after any restore."""
        self.guard.step_starts()
        self.resume_check.step_starts()
        if not self.agent.has_stopped or self.agent.is_postponed:
            self.recorder.step_starts(self.step + 1)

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
        if self.agent.is_postponed:
            with suppress(RuntimeError):  # The loss of a rank must not turn a stop into a failure.
                self.recorder.record_step_after_stop(self.step + 1, self.group)
            self.agent.wait_for_signal()
        if self.agent.has_stopped:
            return
        if irregular:
            self.steps.use(self.items.device())
        step = self.steps.advance()
        self.guard.check_replayed_step(step)
        if irregular:
            self.steps.wait()

        unconfirmed = self.recorder.record_step(step)
        self.resume_check.step_completed(step, is_later_epoch=is_later_epoch)

        is_scheduled = step >= self.schedule.next_point or self.resume_check.is_test_due(step)
        if irregular or unconfirmed or is_scheduled:
            measured = self._prepare_and_measure(resumable=resumable)
            # The all-reduce proves that all ranks have completed the step with valid results.
            if unconfirmed:
                self.recorder.store_confirmed(step, unconfirmed)
            self._coordinate(locate, measured)

    def offer_resize(self, locate: Locate, *, resumable: bool) -> None:
        """Save and stop before an epoch if a resize is waiting for that point. Collective."""
        if self.agent.has_stopped or not self.epoch_restriction.is_active:
            return
        # Preparing for a snapshot has side effects, so first check whether the resize can happen.
        if self.measure(postpone=not resumable).allows_deferred_resize:
            self._coordinate(locate, self._prepare_and_measure(resumable=resumable))

    def inner_loop_starts(self, locate: Locate, *, resumable: bool) -> None:
        """Coordinate before an epoch if a save is waiting for an update. Collective.

        The update may have followed the previous epoch's last batch, where no snapshot is taken.
        """
        if self.schedule.awaits_update and not self.agent.has_stopped:
            self._coordinate(locate, self._prepare_and_measure(resumable=resumable))

    def mark_trainer_save(self) -> None:
        """Make a snapshot and a checkpoint due, because a Trainer has saved its own checkpoint."""
        self.schedule.trainer_saved = True

    def _on_step_timed(self, seconds: float) -> None:
        self.cost.record_step(seconds, is_copying=self.memory.is_copying)

    def _on_device_completed(self, step: int) -> None:
        if step - 1 == self.restored_step:
            self._report_milestone("first_step", step)
        if step == self.reached_step:
            self._report_milestone("repeated_steps", step)
        self.memory.record_step(step, digests=None)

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
            saving_seconds=step_counter.read(self.steps.counter.descriptor).saving_before,
            step_work=self.step_work,
            setup_seed=self.attached.setup_seed,
        )
        # A lost timing report must not interrupt the training.
        agent_channel.notify(self.socket, agent_channel.MilestonePassed(event))

    # Coordination points. All of these methods are collective.

    def _prepare_and_measure(self, *, resumable: bool) -> Measurements:
        self.checkpoints.continue_training()
        awaits_buckets = self.bucket_orders.rebuild_and_should_postpone()
        return self.measure(
            postpone=awaits_buckets or not resumable,
            has_unreduced_gradients=self.items.has_unreduced_gradients(),
        )

    def measure(self, *, postpone: bool, has_unreduced_gradients: bool = False) -> Measurements:
        """All-reduce what each rank has observed, such as a stop request that only it received."""
        step = self.step
        agent = self.agent
        schedule = self.schedule
        # Limit the steps that are queued on the device, because a stop would have to wait for all
        # of them. One step may remain, so that the device stays busy.
        self.steps.use(self.items.device())
        self.steps.wait(remaining=1)
        agent.poll()
        agent.announce(looping=True)  # The script may have replaced a signal handler.

        accumulating = has_unreduced_gradients
        if not accumulating:
            self.optimizer_steps.observe_weights(self.items, step)
            accumulating = self.optimizer_steps.is_accumulating(self.items, step)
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
            step_seconds=self.steps.seconds_per_step(now),
            snapshot_seconds=self.cost.seconds(self.memory.background_seconds),
            digest_seconds=self.recorder.seconds,
            since_snapshot=now - schedule.snapshot_time,
            since_checkpoint=now - schedule.checkpoint_time,
            uptime=now - schedule.stable_since,
            must_postpone_save=postpone or has_unreduced_gradients,
            is_snapshot_pinned=self.resume_check.pins_snapshot or self.guard.is_replaying(step),
            is_copying=self.memory.is_copying,
            is_allocating=self.memory.is_allocating,
            incomplete_update=self.batches.meter.is_unconfirmed,
            stop_requested=agent.stop is not None,
            signaled=agent.signals.pending is not None,
            stop_timeout=agent.accumulation_timeout(now),
            saver_running=agent.saver == "running",
            saver_succeeded=agent.saver == "succeeded",
            trainer_saved=schedule.trainer_saved,
            writing=self.checkpoints.is_writing(),
            requested_step=agent.requested_step,
            accumulating=accumulating,
            update_step=self.optimizer_steps.update_step,
            update_interval=update_interval,
            may_resize=may_resize,
            resize_window=self.resize_window(),
            resize_deferred=agent.is_resize_deferred,
            resume_mismatch=self.resume_check.has_mismatch(),
            non_finite_loss=self.guard.needs_early_check(),
            loss_priority=self.losses.priority,
            has_accelerator=self.steps.device is not None,
        )
        # Under torchrun, the ranks would wait for a late rank in the script's next collective, so
        # this all-reduce normally has the script's timeout. After a loop's last step, where
        # `postpone` is set, the script may run no further collective, so the ranks wait longer. A
        # loop without a length does not reveal its last step, so they also wait longer at the step
        # after which the previous attempt has ended.
        is_patient = postpone or step == self.reached_step
        measured = Measurements.unpack(self.group.maximum(local.pack(), is_patient=is_patient))
        self.losses.select(measured.loss_priority)
        measured.check_steps_are_equal()
        return measured

    def _coordinate(self, locate: Locate, measured: Measurements) -> None:
        """Decide whether to save or stop, and do so."""
        if not measured.is_copying or measured.non_finite_loss:
            self._confirm_snapshot()
        if measured.resume_mismatch:
            self.resume_check.conclude()
        if self.epoch_restriction.advance(measured):
            measured.stop_requested = True
        with self.saving():
            measured.writing = self._advance_checkpoints(measured)
        if measured.non_finite_loss:  # Check this before a snapshot can replace the good one.
            self.guard.roll_back_if_non_finite(self.step)

        plan = self.schedule.plan(measured, is_test_due=self.resume_check.is_test_due(self.step))
        if plan.snapshot and measured.accumulating and not self.guard.has_finite_gradients():
            plan = self.schedule.plan_for_non_finite_gradients(plan, measured)
        self.recorder.interval = self.schedule.digest_interval(measured)
        self.recorder.update_interval = int(measured.update_interval)
        self.recorder.has_accelerator = measured.has_accelerator

        if plan.snapshot or plan.starts_test:
            # If the step hangs here, no final save has been announced yet, so the agent can still
            # write the previous snapshot to storage.
            self.wait_for_state()
        if plan.stop:
            self._stop(locate, measured, plan)
        else:
            self._save(locate, measured, plan)
        self.steps.restart_timer(time.monotonic())

    def _stop(self, locate: Locate, measured: Measurements, plan: SavePlan) -> None:
        """Save the current step, and stop."""
        self.resume_check.training_stops()
        if not plan.snapshot:
            self.group.report(
                f"warning: step {self.step} is not saved before stopping, because its "
                "accumulated gradients are not finite or not complete; a resume continues from "
                "the previous saved state"
            )
        self.stops.start_final_save(measured)
        self._save(locate, measured, plan)
        self.stops.finish(measured, plan, self.recorder)

    def _advance_checkpoints(self, measured: Measurements) -> bool:
        """Commit a checkpoint whose files are complete, and return whether one is in progress."""
        checkpoints = self.checkpoints
        if measured.stop_requested and measured.saver_succeeded:
            checkpoints.cancel()  # The agents have already written the latest snapshot.
        if measured.writing:
            checkpoints.warn_if_slow()
        # If a checkpoint is due at this step, wait briefly for the previous one, so that the new
        # one gets exactly the configured step. A stop has no time for that wait.
        if measured.step >= self.schedule.due_step and not measured.stop_requested:
            return not checkpoints.wait(Wait.BRIEFLY)
        if checkpoints.has_pending and not measured.writing:
            checkpoints.conclude_oldest()
            return checkpoints.has_pending
        return measured.writing

    # Snapshots

    def wait_for_state(self) -> None:
        """Wait until no kernel changes the state anymore, so that it can be captured."""
        with self.saving():
            self.memory.wait_for_copy()
        self.steps.wait_for_device()

    def _save(self, locate: Locate, measured: Measurements, plan: SavePlan) -> None:
        """Take the snapshot that a plan contains, if any."""
        if not plan.snapshot and not plan.starts_test:
            return
        with self.saving():
            self.take_snapshot(
                partial(self.capture_and_check, locate),
                measured,
                checkpoint=plan.checkpoint,
                planned=plan.stop or plan.starts_test or measured.trainer_saved,
                can_postpone=plan.can_postpone,
            )
        if plan.starts_test and not self.schedule.in_memory:
            raise UsageError(
                "--test-resume needs snapshots in memory",
                hint="raise --snapshot-memory, or omit the test",
            )
        # A test replays from the latest snapshot, so any further snapshot starts it again.
        if plan.starts_test or self.resume_check.test:
            self.resume_check.start_test(self.step)

    def take_snapshot(
        self,
        read: Callable[[Measurements], RankState],
        measured: Measurements,
        *,
        checkpoint: bool,
        planned: bool,
        is_result: bool = False,
        can_postpone: bool = False,
    ) -> None:
        """Copy the state to host memory. Its replica and checkpoint follow in the background.

        A restart may return to the previous snapshot, unless this one is ``planned``. Any other one
        without a checkpoint is downloaded from a GPU during the next step. With ``can_postpone``,
        nothing is saved while the memory is not ready.
        """
        step = self.step
        schedule = self.schedule
        self._confirm_snapshot()
        self.checkpoints.drop_superseded()  # Each queued checkpoint holds a snapshot in memory.
        start_time = time.monotonic()
        captured, position = read(measured)
        header = Part(
            step=step,
            rank=self.group.rank,
            world_size=self.group.size,
            seconds_since_previous=start_time - schedule.snapshot_time,
            cost_seconds=measured.snapshot_seconds,
            uptime=measured.uptime if measured.is_stopping else 0.0,
            inside_accumulation=measured.accumulating,
            planned=planned,
            loop_ended=is_result and not planned,
            is_result=is_result,
            losses=self.losses.history_to_save(),
        )
        contents = self._divide(captured, position, header)

        # After a failed collective, including one in a `state_dict()`, tensors have wrong values.
        # The check must follow the read, and precede the write, which replaces a good snapshot.
        self.steps.check_collectives()
        file = None
        writes_checkpoint = checkpoint and self.context.checkpoints
        schedule.in_memory = self.memory.place(contents.part.size, leaving=self.agent.is_leaving)
        if schedule.in_memory:
            allocation_start = time.monotonic()
            in_use = self.checkpoints.snapshots_in_use
            file = self.memory.reserve(contents, in_use=in_use, can_postpone=can_postpone)
            if file is None:
                return
            # Later snapshots reuse the memory, so its allocation does not predict their cost.
            start_time += time.monotonic() - allocation_start
        elif can_postpone and writes_checkpoint and not self.memory.prepare_private_copy(contents):
            return

        reports_unsaved = not is_result and not schedule.has_snapshot and self.group.rank == 0
        if reports_unsaved and (warning := describe_unsaved(self.items, captured)):
            self.group.report(warning)
        # The agent must know the usable world sizes before a restart can find this snapshot.
        resizing.restrict_for_snapshot(contents.part, self.items, self.group)
        is_last = measured.is_stopping or is_result
        checkpoint = self._decide_checkpoint(is_planned=checkpoint, is_last=is_last)

        written = None
        blocks = checkpoint or planned or is_result or not measured.has_accelerator
        if file:
            written = self.memory.write(contents, file, blocks=blocks)
            if not is_last:
                self.memory.prepare_second_file(contents)
        elif checkpoint:
            # The snapshot exceeds the memory budget, but a checkpoint needs a temporary copy. The
            # earlier checkpoints finish first, because two copies may not fit into memory.
            self.checkpoints.commit_and_wait()
            written = self.memory.copy_privately(contents)

        now = time.monotonic()
        schedule.record_snapshot(step, now)
        self.cost.record_snapshot(now - start_time, is_copying=self.memory.is_copying)
        _log.debug("snapshot taken", step=step, rank=self.group.rank, seconds=now - start_time)
        self.recorder.snapshot_step = step
        if written is not None:
            self._count_as_saved(written, measured, checkpoint=checkpoint, is_complete=blocks)

    def _decide_checkpoint(self, *, is_planned: bool, is_last: bool) -> bool:
        """Return whether a snapshot becomes a checkpoint, for which the base can be a reason."""
        if not self.context.checkpoints:
            if is_planned:  # It would otherwise stay due.
                self.schedule.record_checkpoint(self.step, time.monotonic())
            return False
        can_wait = self.schedule.in_memory
        return (not is_last and self.base.is_due(self.checkpoints, can_wait=can_wait)) or is_planned

    def _divide(self, captured: CapturedState, position: bytes, header: Part) -> PartContents:
        """Add what describes the run to a state, and return this rank's part of it."""
        if self.group.rank == 0:
            header = replace(
                header,
                final_checkpoints=tuple(self.trainings.final_checkpoints[:-1]),
                batch_plans=dict(self.batch_planner.plans),
                labels=self.trainings.labels.to_save(),
            )
        description = self.base.mark(self.guard.annotate(captured.description))
        captured.description = replace(description, conditions=self.resume_check.conditions())
        return self.memory.divide(captured, position, header)

    def _count_as_saved(
        self, written: WrittenPart, measured: Measurements, *, checkpoint: bool, is_complete: bool
    ) -> None:
        # A restart may use the snapshot before the ranks have confirmed it.
        self._steps_before_snapshot = self.guard.good_step, self.resume_check.saved_step
        self.guard.good_step = self.resume_check.saved_step = self.step
        if is_complete:
            self._confirm_snapshot()
        if checkpoint:
            self.checkpoints.start([written], is_stopping=measured.is_stopping)
            self.schedule.record_checkpoint(self.step, self.schedule.snapshot_time)
            self.recorder.record = CheckpointRecord(self.group, *self.checkpoints.watch_newest())

    def _confirm_snapshot(self) -> None:
        """Wait for the verification of a snapshot in progress, and repeat it if that has failed."""
        if not self.memory.is_unconfirmed:
            return
        if (step := self.memory.confirm()) is not None:
            self.steps.counter.store_snapshot_step(step)
        else:
            self.guard.good_step, self.resume_check.saved_step = self._steps_before_snapshot
            self.schedule.repeat_snapshot()

    def capture(self, locate: Locate) -> RankState:
        """Serialize the items and the position of the loops, without copying any tensor."""
        position, loop_values = locate()
        self.trainings.labels.discard_changed(self.items.values)
        captured = capture(self.items, {**self.items.values, LOOP_STATE_KEY: loop_values})
        return RankState(captured, position)

    def capture_and_check(self, locate: Locate, measured: Measurements) -> RankState:
        """Return the state with its checksums, or roll back if it is faulty. Collective."""
        captured, position = self.capture(locate)
        captured.checksums = computed = checksums(captured.tensors)
        self.guard.scan_tensors({key: computed[index] for key, index in captured.indices.items()})
        self.guard.roll_back_if_faulty(self.step)
        self.base.update(captured, computed, self.items)
        if self._reports_stale_gradients and self.group.rank == 0 and not measured.accumulating:
            applied = self.optimizer_steps.applied_gradients(self.items)
            if advice := describe_stale(applied, captured):
                self._reports_stale_gradients = False
                self.group.report(advice)
        return RankState(captured, position)

    # Interruptions and the end of a training

    def _before_restart(self) -> None:
        self._confirm_snapshot()
        self.stops.wait_for_saves()

    def _before_rollback(self) -> None:
        """Secure the latest good state, and discard the digests of the suspect steps after it."""
        self.memory.discard_digests()
        with self.saving():
            self.memory.wait_for_replication()
            self.checkpoints.wait(Wait.UNTIL_STALLED)
            if self.recorder.record:
                self.recorder.record.discard_after(self.guard.good_step)
        self.stops.end_final_save(is_saved=False)
        self.group.exit_barrier()

    def finish_saving(self) -> None:
        """Complete the saves in progress, because a Trainer is stopping early. Collective."""
        if self.agent.has_stopped:
            return
        self.resume_check.training_stops()
        self.stops.wait_for_saves()

    def end_training(self) -> None:
        """Release the items, so that the script can free their memory."""
        self.set_items(Items({}))
        self.guard.end_training()
        self.recorder.end_training()

    def _on_error(self, error: BaseException) -> None:
        # Skipping the step's samples cannot help if memory runs out after the optimizer step,
        # because the cause is then other code, such as an evaluation.
        if isinstance(error, torch.OutOfMemoryError) and not self.optimizer_steps.has_just_stepped:
            self.guard.roll_back_if_skip_may_help(self.step + 1, error)
