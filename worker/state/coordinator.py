"""Takes snapshots and checkpoints at step boundaries, and continues from a saved state."""

from __future__ import annotations

import collections
import dataclasses
import math
import socket
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import msgspec

from reknit._compat import torch_internals
from reknit._utils import log
from reknit._utils.errors import CheckpointError, UsageError
from reknit._utils.formatting import format_count
from reknit.checkpoint.description import LOOPS
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import StepRanges
from reknit.job.run.grace import accumulation_timeout, pending_checkpoint_timeout
from reknit.worker.process import agent_channel
from reknit.worker.process.collective_errors import check_process_groups
from reknit.worker.process.metrics import recorder
from reknit.worker.process.step_counter import StepCounter

from . import prepared_schedulers, restorable_sizes, schedule
from .accumulation import declared_batch
from .accumulation_wait import AccumulationWait
from .agent_inbox import AgentInbox
from .batch_planner import BatchPlanner
from .batch_watcher import BatchWatcher
from .checkpoints.rank_checkpoints import Checkpoints
from .ddp.bucket_order import BucketOrders
from .ddp.ordered_reduction import OrderedHooks
from .ddp.reduction_servers import RankServers
from .declared.capture import CapturedState, capture
from .declared.items import Items
from .declared.optimizer_steps import OptimizerSteps
from .declared.stale_gradients import describe_stale
from .declared.unsaved_parameters import describe_unsaved
from .deferred_sigterm import DeferredSigterm
from .epoch_restriction import EpochRestriction
from .group import Group
from .history_requests import HistoryRequests
from .initial_state import initialize
from .keep_best import KeepBest
from .loss_watcher import LossWatcher
from .milestones import Milestones
from .numerics.guard import NumericalGuard
from .options import Options
from .saved import SavedState
from .snapshots.buffers import SnapshotMemory
from .snapshots.contents import PartContents
from .snapshots.parts import Copy, Part, StepDigests
from .snapshots.replicated import ReplicatedSnapshots
from .snapshots.sharing import Holders
from .state_search import FromCheckpoint, FromFinishedTraining, FromSnapshot, StateSearch
from .tensors.checksums import checksums
from .tensors.device_queue import DeviceQueue
from .trainings import RankState, Trainings, copy_to_host, fits_in_memory, label_candidates
from .verification.checkpoint_record import CheckpointRecord, read_trace
from .verification.resume_check import ResumeCheck
from .verification.verdict import Condition

Locate = Callable[[], tuple[bytes, Any]]
"""A callback that returns the serialized position of all active ``state.loop()`` calls, and their
saved values.
"""

_COLLECTIVE_AFTER_BREAK = (
    "a state_dict() runs a collective, which is unsafe after `break` or an exception; declare "
    "the module or optimizer itself, or end the loop through its iterable, for example with "
    "itertools.takewhile"
)

_log = log.get("state")


def publish_step(counter: StepCounter, queue: DeviceQueue, step: int) -> None:
    """Report a step that the host has launched to the agent and to ``reknit.log``, and track its completion."""
    counter.store_launched(step)
    recorder.step = step
    recorder.poll()
    queue.add(step)


class Coordinator:
    """Schedules the snapshots and checkpoints of a ``reknit.State`` across ranks, and resumes from them.

    It is used only under ``reknit run``. Its public methods are collective, except for
    :meth:`set_looping`, :meth:`report_difference`, :meth:`note_change`, :meth:`note_caveat` and
    :meth:`note_data_order_checked`.

    Args:
        agent: The socket to the agent.
        hooks: The communication hooks for reduction servers and bf16 gradients.
        is_trainer: Whether a Trainer runs the script's first training.
    """

    def __init__(self, agent: socket.socket, hooks: OrderedHooks, *, is_trainer: bool) -> None:
        items = Items({})  # Each training supplies its own.
        self._items = items
        self._agent = agent
        self._context = from_env(WORKER, WorkerContext)
        self.group = Group()
        self.trainings = Trainings(self.group, self._context)
        self._has_started = False
        self._step_counter = StepCounter()
        attached = agent_channel.attach(agent, self._step_counter.descriptor)
        reporter = agent if self.group.rank == 0 else None
        self.milestones = Milestones(
            reporter, attached, self._context.run, self._step_counter.descriptor
        )
        attached = HistoryRequests(
            self.group, agent, attached, self._context, is_trainer=is_trainer
        ).apply()
        self.milestones.reached = attached.reached_step
        self._intervals = schedule.Intervals(
            checkpoints=CheckpointSchedule(attached.checkpoint_steps, attached.checkpoint_seconds)
        )
        self._snapshot_count = 0
        self._holders: dict[int, Holders] = {}  # Those of the latest snapshot.
        # Once for each run.
        self._reports_stale_gradients = self.group.rank == 0 and attached.reached_step == 0
        self._memory = ReplicatedSnapshots(self.group, agent, attached, self._context)
        agent_channel.send(agent, agent_channel.Peers(attached.generation, self._memory.addresses))
        self._checkpoints = Checkpoints(
            self.group,
            agent,
            self._context,
            attached.event_log,
            announced=attached.latest_checkpoint,
        )
        self._losses = LossWatcher(
            agent,
            self._context.run,
            rank=self.group.rank,
            size=self.group.size,
            find_checkpoint=self._checkpoints.latest_step_up_to,
        )
        self._search = StateSearch(
            self.group,
            self._context,
            self._memory,
            self._checkpoints,
            self.trainings,
            announced=attached.latest_checkpoint,
        )
        self.batch_planner = BatchPlanner(self.group, self._search.find_header)
        agent_channel.exit_handlers.append(self._before_exit)
        # Whether a step has been completed since the end of a loop or a stop.
        self._lacks_final_save = False
        self._step = self._snapshot_step = self._checkpoint_step = self._next_coordination = 0
        self._snapshot_at = self._checkpoint_at = time.monotonic()
        self._timer = schedule.StepTimer(self._step, time.monotonic())
        self._queue = DeviceQueue(self._publish_completed)
        self._has_accelerator = False  # Whether any rank has one.
        self._snapshot_durations: collections.deque[float] = collections.deque(maxlen=2)
        self._digest_interval = 1
        self.optimizer_steps = OptimizerSteps()
        self.batches = BatchWatcher(items, self.optimizer_steps, self.group)
        self._accumulation_wait = AccumulationWait()
        self._is_accumulating = False  # On any rank, at the latest coordination point.
        self._idle_since: float | None = None
        # For how long the accelerator is idle between a recorded step and the next step.
        self._idle_seconds = 0.0
        self.keep_best = KeepBest(self._context.keep_best, self.group)
        self._check = ResumeCheck(items, self.group, agent, attached, self._context)
        self._record: CheckpointRecord | None = None  # That of the latest checkpoint.
        self.guard = NumericalGuard(
            self.group,
            agent,
            attached,
            confirm_reads=lambda: check_process_groups(self._queue.device),
            before_rollback=self._prepare_rollback,
        )
        self._inbox = AgentInbox(agent, self._checkpoints)
        self.epoch_restriction = EpochRestriction(self.group, agent, self._inbox)
        self.sigterm = DeferredSigterm(self._inbox.poll_terminating)
        self._announced = agent_channel.Looping(looping=False)
        self._stopped = False
        self.bucket_orders = BucketOrders(items, self.group.report)
        self._hooks = hooks
        self._attached = attached
        self._servers: RankServers | None = None

    def _connect_servers(
        self, hooks: OrderedHooks, attached: agent_channel.Attached
    ) -> RankServers | None:
        """Let the communication hooks use the run's reduction servers, and return None if none of them can."""
        if self._context.gradient_dtype == "bf16" and not hooks.states:
            self.group.report(
                "warning: --gradient-dtype bf16 has no effect, because State has no "
                "DistributedDataParallel model"
            )
        if not (eligible := hooks.eligible_for_servers()):
            if self._context.reduction == "servers":
                self.group.report(
                    "warning: --reduction servers has no effect, because State has no "
                    "DistributedDataParallel model that spans all ranks"
                )
            return None
        servers = RankServers(
            self._context, self.group, self._agent, sum(hook.gradient_bytes for hook in eligible)
        )
        for event in attached.servers:
            servers.pool.on_event(event)
        hooks.use(servers)
        return servers

    def start_training(self, items: Items, options: Options) -> SavedState | None:
        """Start the next training, and return the state that it resumes from, or its final state if it is skipped."""
        self._use(items)
        if self._stopped:
            return None
        may_have_saved_state = not self._has_started or self.trainings.is_skipped
        if self._has_started:
            self.group.renew()
            self._save_previous_training()
            self.trainings.start_next(options.max_trainings)
            self._losses.start_training(self._step)
        else:  # A Trainer creates the coordinator before it has wrapped its model.
            self._servers = self._connect_servers(self._hooks, self._attached)
        self._has_started = True
        self.trainings.labels.start(label_candidates(items))
        self.guard.start_training(items)
        self._intervals = dataclasses.replace(
            self._intervals, snapshot_steps=options.snapshot_every or 0
        )
        # The costs of another state do not apply, and an unknown cost causes a snapshot after the
        # first step.
        self._snapshot_durations.clear()
        self._accumulation_wait = AccumulationWait()
        self._memory.replication_seconds = 0.0
        self._next_coordination = 0
        self._timer = schedule.StepTimer(self._step, time.monotonic())
        saved = self._find_saved() if may_have_saved_state else None
        prepared_schedulers.report_sizes(items, saved, self.group)
        return saved

    def hold_final_state(self, locate: Locate, *, on_all_ranks: bool) -> None:
        """Copy the state of a training that ends without a checkpoint.

        This is collective only if ``on_all_ranks``.
        """
        # After an exception on one rank, a collective would hang, or would be paired with one of a
        # training step.
        may_communicate = on_all_ranks or self.group.size == 1

        def copy() -> RankState:
            check_process_groups(self._queue.device)  # The copy would wait for a failed collective.
            self.guard.read({})
            if not on_all_ranks:
                self.guard.judge_alone(self._step + 1)  # The loop may have been left within a step.
            with (
                nullcontext()
                if may_communicate
                else torch_internals.rejecting_collectives(_COLLECTIVE_AFTER_BREAK)
            ):
                live = self._capture(locate)
            state = copy_to_host(live)
            check_process_groups(self._queue.device)
            return state

        if not (
            self._stopped
            or self._inbox.is_terminating
            or self.trainings.is_skipped
            or sys.is_finalizing()
        ):
            self.trainings.hold(copy)
            if on_all_ranks:
                self.guard.judge(self._step + 1)

    def end_training(self) -> None:
        """Release the items, so that the script can free their memory. This is not collective."""
        self._use(Items({}))
        self.guard.end_training()

    def _use(self, items: Items) -> None:
        self._items = items
        self.optimizer_steps.search_again()
        self.batches = BatchWatcher(items, self.optimizer_steps, self.group)
        self._check.use(items)
        self.bucket_orders.use(items)

    def _save_previous_training(self) -> None:
        if (held := self.trainings.take_held()) is not None:
            self.guard.judge(self._step + 1)
            self._save_result(lambda: held, self._measure_at_end(), evaluation={}, planned=True)
        has_memory = self.group.is_true_on_all(
            fits_in_memory(self._checkpoints.unsaved_final_bytes)
        )
        if not has_memory and not self._finish_saving():
            raise CheckpointError(
                f"failed to save the final state of training {self.trainings.number}, which "
                "cannot remain in memory",
                hint=f"check that {self._context.checkpoint_dir} is available and has free space",
            )

    def _find_saved(self) -> SavedState | None:
        """Return the state to resume from, or ``None`` if the run starts from the beginning."""
        found = self._search.find(
            self._items,
            fixed_interval=bool(self._intervals.snapshot_steps),
            is_rollback=self.guard.replay is not None,
        )
        if found is None:
            self._start_from_beginning()
            return None
        restorable_sizes.report_saved(found.saved, self._items, self.group)
        match found:
            case FromFinishedTraining(saved):
                self._losses.restore(saved.losses)
                self._step = saved.step
                recorder.step = saved.step
            case FromSnapshot(saved, copies):
                self._resume_from_snapshot(saved, copies)
            case FromCheckpoint(saved, directory):
                self._resume(saved)
                self._check.start(
                    saved, {} if saved.resized else read_trace(self._context, directory, self.group)
                )
                self.group.report(f"resuming after step {saved.step} from checkpoint {directory}")
        return found.saved

    def _start_from_beginning(self) -> None:
        self._check.start(None, {})
        if self._memory.copies:
            self.group.report(
                "warning: no complete snapshot or checkpoint exists, so training starts again"
            )
        if self.trainings.number == 1 and (path := self._context.init_from):
            self.group.report(
                initialize(self._items, path, self._context.init_digest, self.group.is_true_on_all)
            )
        self.group.report(
            "State is saved to memory, so a failure costs only the steps since the latest snapshot"
        )
        self._start_at(self._step)
        self.restored()

    def prepare_trainer(self) -> bool:
        """Read the batch plan of the next training, and return whether that training has a snapshot or a checkpoint."""
        has_saved_state = (
            self.trainings.is_skipped if self._has_started else self._search.has_candidates()
        )
        number = self.trainings.number + 1 if self._has_started else 1
        if self._has_started and has_saved_state:
            self.group.renew()
        self.batch_planner.prepare(number, has_saved_state=has_saved_state)
        return has_saved_state

    def restored(self) -> None:
        """Record that the loops have returned to their saved position.

        Only the first call has an effect.
        """
        if not self.trainings.is_skipped:
            self.milestones.restored(self._step)

    def report_difference(self, reason: str) -> None:
        """Report that the resume differs on this rank.

        The next coordination point publishes the verdict.

        Args:
            reason: A clause without a final period that describes the difference and its likely
                cause.
        """
        self._check.report_difference(reason)

    def note_change(self, condition: Condition) -> None:
        """Record for the verdict that the user has changed a condition, so that the repeated steps may differ."""
        self._check.accepted_changes.add(condition)

    def note_caveat(self, caveat: str) -> None:
        """Record for the verdict a possible effect of this resume that the digests cannot show."""
        self._check.caveat = caveat

    def note_data_order_checked(self) -> None:
        """Record for the verdict that this rank has skipped the same samples that it had consumed before."""
        self._check.is_data_order_checked = True

    def set_looping(self, *, looping: bool) -> None:
        """Tell the agent whether the script is inside ``state.loop()``, where it can save before stopping."""
        looping = looping and not self._stopped
        if looping:
            self.sigterm.start()
        else:
            # After `break` or an exception, Python closes the loop's generator, which cannot raise
            # into the script.
            with suppress(RuntimeError):
                self._queue.poll()
        self._announce(looping=looping, sigterm_pending=not looping and self.sigterm.stop())

    @property
    def step(self) -> int:
        """The number of steps that the host has launched, including those before the latest restart."""
        return self._step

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
        if self._stopped or not self.epoch_restriction.is_active:
            return
        if schedule.allows_deferred_resize(self._measure(postpone=not resumable)):
            self._meet(locate, self._measure_at_boundary(resumable=resumable))

    def inner_loop_starts(self, locate: Locate, *, resumable: bool) -> None:
        """Save before an epoch's first batch if a save is waiting, since an accumulation may end with the epoch."""
        if self._accumulation_wait.is_waiting and not self._stopped:
            self._meet(locate, self._measure_at_boundary(resumable=resumable))

    def iteration_starts(self, item: object) -> None:
        """Record the item that a loop is about to yield, which is the batch if that loop is the innermost one."""
        # A snapshot has its own budget.
        if self._idle_since is not None and self._step != self._snapshot_step:
            self._idle_seconds = time.monotonic() - self._idle_since
        self._idle_since = None
        self.optimizer_steps.observe(self._items, self._step)
        self._step_counter.store_first_accumulation(
            self.optimizer_steps.is_first_accumulation(self._items, self._step)
        )
        if not self._stopped and self._is_recorded(self._step + 1):
            # Earlier steps must not count as the cost of reading a batch from the device.
            self._queue.wait()
            self._check.record_batch(item)

    def step_completed(
        self, locate: Locate, *, first: bool, resumable: bool, is_later_epoch: bool
    ) -> None:
        """Record a training step that the host has launched, and take a snapshot or checkpoint if one is due.

        Args:
            locate: Returns the current position of the loops.
            first: Whether the step is the first of its loop. Its duration may differ from that of
                earlier steps.
            resumable: Whether the script can resume from this position. If not, a snapshot is
                postponed.
            is_later_epoch: Whether the step's loop has run before, as far as the loops show that.
        """
        if self._stopped:
            return
        self._step += 1
        self._lacks_final_save = True
        if first:
            self._queue.use(self._items.accelerator())
        publish_step(self._step_counter, self._queue, self._step)
        self.guard.step_completed(self._step)
        is_recorded = self._is_recorded(self._step)
        if first or is_recorded:
            self._queue.wait()
        if is_recorded and self._queue.device is not None:
            self._idle_since = time.monotonic()
            _log.debug("step recorded", step=self._step, rank=self.group.rank)
        digests = self._check.record_step(self._step) if is_recorded else None
        if digests is not None and not self._has_accelerator:
            self._memory.record(self._step, digests)
        self._check.step_completed(self._step, is_later_epoch=is_later_epoch)
        if self._step == self._check.last_step:
            self._conclude_check()
        evaluated = resumable and self.keep_best.is_pending
        # The result of a collective that has failed on another rank can reach this rank through a
        # second process group.
        extends_record = self._record is not None and not self._record.is_complete
        confirms_digests = (self._has_accelerator or extends_record) and self._is_digest_due(
            self._step
        )
        is_scheduled = self._step >= self._next_coordination or self._check.is_test_due(self._step)
        if first or evaluated or confirms_digests or is_scheduled:
            with self.keep_best.explaining_delay() if evaluated else nullcontext():
                measured = self._measure_at_boundary(resumable=resumable)
            if resumable and measured.evaluated and measured.not_evaluated:
                raise self.keep_best.missing_on_some_ranks()
            if confirms_digests and digests is not None:
                self._keep_confirmed(digests)
            self._meet(locate, measured)

    def outer_iteration_completed(self, locate: Locate, *, resumable: bool) -> None:
        """Write a checkpoint after an iteration with inner loops, if a rank has logged the metric of ``--keep-best``.

        The arguments are those of :meth:`step_completed`.
        """
        if self._stopped or not resumable or not self.keep_best.metric:
            return
        if not self.group.is_true_on_all(not self.keep_best.is_pending):
            self._meet(locate, self._measure_at_boundary(resumable=True))

    def loop_ended(self, locate: Locate, *, resumable: bool) -> None:
        """Write and commit a checkpoint after an outermost ``state.loop()`` has finished.

        Args:
            locate: Returns the current position of the loops.
            resumable: Whether the code after the loop needs only saved state. If not, a restart
                prefers the previous snapshot, so that the last iteration assigns its variables
                again.
        """
        if self._stopped or self.trainings.is_skipped:
            return
        measured = self._measure_at_end()
        evaluation = self.keep_best.take() if measured.evaluated else {}
        self.keep_best.warn_if_unused()
        self._save_result(
            lambda: self._capture_checked(locate),
            measured,
            evaluation=evaluation,
            planned=resumable,
        )
        self.guard.conclude_replay(self._step)

    def _measure_at_end(self) -> schedule.Measurements:
        self._queue.wait_for_current_stream()
        self._checkpoints.continue_training()
        measured = self._measure(postpone=True)
        is_comparing = self._check.last_step is not None and not self._check.awaits_next_loop(
            self._step
        )
        if is_comparing or measured.mismatch:
            self._conclude_check()
        return measured

    def _save_result(
        self,
        read: Callable[[], RankState],
        measured: schedule.Measurements,
        *,
        evaluation: dict[str, float],
        planned: bool,
    ) -> None:
        self._start_final_save(measured)
        with self._step_counter.saving():
            self._snapshot(
                read, checkpoint=True, evaluation=evaluation, planned=planned, is_result=True
            )
            self.trainings.final_checkpoint = self._checkpoints.newest_directory
            self._memory.wait_for_replication()
            self._end_final_save(is_saved=self._checkpoints.finish_result())
            self.group.barrier()

    def finish_saving(self) -> None:
        """Complete the saves that are in progress, because the script is leaving its loop."""
        if self._stopped:
            return
        if self._check.awaits_verdict:
            self._conclude_check()
        self._finish_saving()

    def _before_exit(self, exit_code: int) -> None:
        if exit_code == 0 and not self._stopped:
            self.guard.conclude_replay()
        if exit_code == 0 and self._lacks_final_save:
            self.group.report(
                "the training loop was left early, so reknit's latest checkpoint may be older "
                "than the final weights"
            )
        if exit_code == 0 and self.trainings.is_skipped:
            error = (
                f"the script ended after training {self.trainings.number}, but the saved run had "
                "started another one; after a restart, a script must start the same trainings, "
                "including the finished ones; if it has omitted one, the files that it wrote "
                "since the restart may contain the weights of another training"
            )
            with suppress(OSError):
                agent_channel.send(self._agent, agent_channel.ResultChanged(error))
        self._checkpoints.wait_before_exit(exit_code)
        if exit_code == 0:
            self._losses.flush()

    def _resume_from_snapshot(self, saved: SavedState, copies: list[Copy]) -> None:
        part = copies[0].part
        self._memory.latest = part.snapshot
        self._step_counter.store_snapshot(saved.step)
        self._resume(saved)
        # Frequent failures must not postpone the periodic checkpoints forever.
        self._checkpoint_step, age = self._checkpoints.latest_step_and_age()
        self._checkpoint_at -= age
        reached = max(
            copy.last_step for copy in self._memory.copies if copy.part.snapshot >= part.snapshot
        )
        self.milestones.reached = max(self.milestones.reached, reached)
        repeated = format_count(self.milestones.reached - saved.step, "completed step")
        self.group.report(f"resuming after step {saved.step} from memory, repeating {repeated}")
        self._check.start(
            saved, {} if saved.resized else self._memory.read_digests(copies[self.group.rank])
        )

    def _resume(self, saved: SavedState) -> None:
        self._losses.restore(saved.losses)
        self._start_at(saved.step)
        self.guard.resume(saved.description)

    def _start_at(self, step: int) -> None:
        self._step = self._snapshot_step = self._checkpoint_step = step
        self._timer.start_step = step
        self.guard.good_step = step
        self.optimizer_steps.update_step = step
        self._step_counter.store(step)
        recorder.step = step

    @property
    def _completed_step(self) -> int:
        return self._step - len(self._queue)

    @property
    def _snapshot_seconds(self) -> float:
        # An outage of 30 s during one snapshot must not postpone the next one by half an hour.
        return min(self._snapshot_durations, default=0.0)

    def _publish_completed(self, step: int) -> None:
        self._step_counter.store(step)
        self.milestones.step_completed(step)
        self._memory.record(step, None)

    def _is_recorded(self, step: int) -> bool:
        return self._is_digest_due(step) or self._check.needs(step)

    def _is_digest_due(self, step: int) -> bool:
        # The first step after a snapshot is always due, because every resume that repeats a step
        # repeats this one.
        return (step - self._snapshot_step - 1) % self._digest_interval == 0

    def _keep_confirmed(self, digests: StepDigests) -> None:
        """Store the digests of a step that all ranks have completed without a failed collective."""
        if self._has_accelerator:
            self._memory.record(self._step, digests)
        if self._record is not None and not self._record.is_complete:
            self._record.add(self._step, digests)

    def _prepare_rollback(self) -> None:
        """Secure the latest good state, and discard the digests of the suspect steps that followed it."""
        self._memory.discard_digests()
        with self._step_counter.saving():
            self._memory.wait_for_replication()
            self._checkpoints.wait(schedule.Wait.UNTIL_STALLED)
            if self._record is not None:
                self._record.discard_after(self.guard.good_step)
        self._end_final_save(is_saved=False)
        self.group.barrier()

    def _conclude_check(self) -> None:
        if self._check.conclude():
            self._finish_saving()
            self._check.restart()

    def _announce(self, *, looping: bool, sigterm_pending: bool = False) -> None:
        message = agent_channel.Looping(looping, self.sigterm.replaces_default, sigterm_pending)
        if message != self._announced:
            self._announced = message
            with suppress(OSError):
                agent_channel.send(self._agent, message)

    def _measure(
        self, *, postpone: bool, has_unreduced_gradients: bool = False
    ) -> schedule.Measurements:
        """All-reduce the timings and flags that determine when to save, and return their maximum over all ranks."""
        self._queue.use(self._items.accelerator())
        # A stop would have to wait for all queued steps. One of them remains, so that the device
        # stays busy.
        self._queue.wait(remaining=1)
        self._inbox.poll()
        for change in self._inbox.take_server_changes():
            if self._servers is not None:
                self._servers.pool.on_event(change.event)
        self._announce(looping=True)  # The script may have replaced the SIGTERM handler.
        now = time.monotonic()
        accumulating = has_unreduced_gradients or self.optimizer_steps.is_accumulating(
            self._items, self._step
        )
        expected_interval = self.batches.expected_iterations() if accumulating else 1
        is_elastic = (
            self._context.min_nodes < self._context.max_nodes or declared_batch() is not None
        )
        ours = schedule.Measurements(
            step=self._step,
            negated_step=-self._step,
            postpone=postpone or has_unreduced_gradients,
            stop_requested=self._inbox.stop is not None,
            writing=self._checkpoints.is_writing(),
            step_seconds=self._timer.measure(now, completed=self._completed_step),
            snapshot_seconds=self._snapshot_seconds + self._memory.replication_seconds,
            digest_seconds=max(self._check.digest_seconds, self._idle_seconds),
            since_snapshot=now - self._snapshot_at,
            since_checkpoint=now - self._checkpoint_at,
            servers_changed=self._servers is not None and self._servers.is_outdated,
            requested_step=self._inbox.requested_step,
            signaled=self.sigterm.is_pending,
            mismatch=self._check.has_mismatch(),
            keeps_snapshot=self._check.is_testing or self.guard.is_replaying(self._step),
            non_finite_loss=self.guard.needs_early_check(),
            loss_priority=self._losses.priority,
            evaluated=self.keep_best.is_pending,
            not_evaluated=not self.keep_best.is_pending,
            saver_running=self._inbox.saver == "running",
            saver_succeeded=self._inbox.saver == "succeeded",
            has_accelerator=self._queue.device is not None,
            accumulating=accumulating,
            update_step=self.optimizer_steps.update_step,
            update_interval=max(self.optimizer_steps.longest_interval, expected_interval),
            may_resize=is_elastic and self._intervals.in_memory,
            incomplete_update=self.batches.meter.is_unconfirmed,
            negated_stop_timeout=-self._stop_timeout(now),
            resize_window=self.epoch_restriction.window(),
            resize_deferred=self._inbox.is_resize_deferred,
        )
        measured = schedule.Measurements(*self.group.maximum(dataclasses.astuple(ours)))
        self._is_accumulating = bool(measured.accumulating)
        self._losses.select(measured.loss_priority)
        if measured.step != -measured.negated_step:
            raise UsageError(
                f"the ranks have completed between {-measured.negated_step:.0f} and "
                f"{measured.step:.0f} iterations of state.loop(), but all ranks must run the same "
                "iterations",
                hint=(
                    "give each rank the same number of batches, and do not wrap loops that only "
                    "some ranks run"
                ),
            )
        return measured

    def _measure_at_boundary(self, *, resumable: bool) -> schedule.Measurements:
        self._checkpoints.continue_training()
        # This is collective, so it must not be skipped.
        postpone = self.bucket_orders.postpones_snapshot()
        return self._measure(
            postpone=postpone or not resumable,
            has_unreduced_gradients=self._items.has_unreduced_gradients(),
        )

    def _stop_timeout(self, now: float) -> float:
        if (stop := self._inbox.stop) is None:
            return accumulation_timeout(self._context.grace, None)
        return accumulation_timeout(stop.deadline - now, stop.checkpoint_seconds)

    def _plan(self, measured: schedule.Measurements) -> schedule.Plan:
        return schedule.plan(
            self._intervals,
            measured,
            snapshot_step=self._snapshot_step,
            checkpoint_step=self._checkpoint_step,
        )

    def _postpone_in_accumulation(self, measured: schedule.Measurements) -> schedule.Measurements:
        unrestricted = self._plan(dataclasses.replace(measured, postpone=False))
        is_due = unrestricted.snapshot or self._check.is_test_due(self._step)
        return dataclasses.replace(
            measured, postpone=self._accumulation_wait.postpones(measured, is_due=is_due)
        )

    def _plan_with_checks(self, measured: schedule.Measurements) -> schedule.Plan:
        if measured.non_finite_loss:
            self.guard.check(self._step)
        if self._accumulation_wait.abandons_accumulation(measured):
            measured = dataclasses.replace(measured, incomplete_update=True)
        plan = self._plan(measured)
        if plan.snapshot and measured.accumulating and not self.guard.has_finite_gradients():
            is_suspect = self._accumulation_wait.awaits_update(
                measured, snapshot_step=self._snapshot_step
            )
            return self._plan(dataclasses.replace(measured, suspect_gradients=is_suspect))
        return plan

    def _meet(self, locate: Locate, measured: schedule.Measurements) -> None:
        if measured.mismatch:
            self._conclude_check()
        if measured.servers_changed and self._servers is not None:
            self._servers.agree()
        measured = self.epoch_restriction.advance(measured)
        with self._step_counter.saving():
            measured = self._advance_checkpoints(measured)
        measured = self._postpone_in_accumulation(measured)
        plan = self._plan_with_checks(measured)
        self._digest_interval = plan.digest_interval
        self._has_accelerator = bool(measured.has_accelerator)
        starts_test = self._check.is_test_due(self._step) and not (
            measured.postpone or measured.incomplete_update
        )
        if plan.snapshot or starts_test:
            # This wait is training time. If it hangs, the agent must remain free to save the
            # previous snapshot.
            self._queue.wait_for_current_stream()
        if plan.stop and self._check.awaits_verdict:
            self._conclude_check()
        if plan.stop and not plan.snapshot:
            self.group.report(
                f"warning: step {self._step} is not saved before stopping, because its "
                "accumulated gradients are not finite or not complete; a resume continues from "
                "the previous saved state"
            )
        if plan.stop:
            self._start_final_save(measured)
        if plan.snapshot or starts_test:
            evaluation = self.keep_best.take() if measured.evaluated else {}
            with self._step_counter.saving():
                self._snapshot(
                    lambda: self._capture_checked(locate),
                    checkpoint=plan.checkpoint,
                    evaluation=evaluation,
                    planned=plan.stop or starts_test,
                )
        if starts_test and not self._intervals.in_memory:
            raise UsageError(
                "--test-resume needs snapshots in memory",
                hint="raise --snapshot-memory, or omit the test",
            )
        # A snapshot within the tested steps ends the test. If the script continues after the
        # signal, it starts again.
        if starts_test or (plan.snapshot and self._check.is_testing):
            self._check.start_test(self._step)
        if plan.stop:
            # A script that handles the signal may run further steps differently.
            self._record = None
            is_saved = self._finish_saving(
                f"saved step {self._step} before stopping" if plan.checkpoint else ""
            )
            self._end_final_save(is_saved=is_saved and plan.checkpoint)
            if measured.stop_requested:
                self._wait_for_signal()
            else:
                self.sigterm.deliver()
        self._timer.restart(time.monotonic(), launched=self._step, completed=self._completed_step)
        self._next_coordination = plan.next_coordination

    def _advance_checkpoints(self, measured: schedule.Measurements) -> schedule.Measurements:
        """Conclude a checkpoint whose files are complete, and give the storage a moment if the next one is due."""
        if measured.stop_requested and measured.saver_succeeded:
            self._checkpoints.cancel()  # The savers have superseded them.
        if measured.writing:
            self._checkpoints.warn_if_slow()
        is_due = self._intervals.checkpoints.is_due_by_steps(self._step, self._checkpoint_step)
        if is_due and not measured.stop_requested:
            return dataclasses.replace(
                measured, writing=not self._checkpoints.wait(schedule.Wait.BRIEFLY)
            )
        if self._checkpoints.has_pending and not measured.writing:
            self._checkpoints.conclude_oldest()
            return dataclasses.replace(measured, writing=self._checkpoints.has_pending)
        return measured

    def _capture(self, locate: Locate) -> RankState:
        position, values = locate()
        self.trainings.labels.discard_changed(label_candidates(self._items))
        return RankState(capture(self._items, {**self._items.values, LOOPS: values}), position)

    def _capture_checked(self, locate: Locate) -> RankState:
        """Return the state with its checksums.

        If the state is suspect, the ranks roll back instead.
        """
        captured, position = self._capture(locate)
        computed = checksums(captured.tensors)
        self.guard.read({key: computed[index] for key, index in captured.indices.items()})
        self.guard.judge(self._step)
        self._report_stale_gradients(captured)
        return RankState(dataclasses.replace(captured, checksums=computed), position)

    def _report_stale_gradients(self, captured: CapturedState) -> None:
        if not self._reports_stale_gradients or self._is_accumulating:
            return
        if message := describe_stale(self.optimizer_steps.applied_gradients(self._items), captured):
            self._reports_stale_gradients = False
            self.group.report(message)

    def _snapshot(
        self,
        read: Callable[[], RankState],
        *,
        checkpoint: bool,
        evaluation: dict[str, float],
        planned: bool,
        is_result: bool = False,
    ) -> None:
        if evaluation or is_result:
            self._checkpoints.wait(schedule.Wait.UNTIL_STALLED)
        self._checkpoints.drop_superseded()
        start_time = time.monotonic()
        captured, position = read()
        self._snapshot_count += 1
        header = Part(
            snapshot=(self._attached.generation, self._snapshot_count),
            previous=self._memory.latest,
            step=self._step,
            rank=self.group.rank,
            world_size=self.group.size,
            seconds_since_previous=start_time - self._snapshot_at,
            inside_accumulation=self._is_accumulating,
            planned=planned,
            loop_ended=is_result and not planned,
            is_result=is_result,
            evaluation=evaluation.get(self.keep_best.metric),
            losses=self._losses.history_to_save(),
            final_checkpoints=self.trainings.earlier if self.group.rank == 0 else (),
            batch_plans=dict(self.batch_planner.plans) if self.group.rank == 0 else {},
            labels=self.trainings.labels.to_save() if self.group.rank == 0 else {},
        )
        is_first_of_training = not self._snapshot_durations and not is_result
        if (
            is_first_of_training
            and self.group.rank == 0
            and (warning := describe_unsaved(self._items, captured))
        ):
            self.group.report(warning)
        description = msgspec.structs.replace(
            captured.description, conditions=self._check.conditions()
        )
        description = self.guard.annotate(description)
        captured = dataclasses.replace(captured, description=description)
        contents = PartContents(captured, position, header, self.group, self._holders)
        self._holders = contents.holders
        # All ranks have now read their tensors, and `state_dict()` may have run further
        # collectives.
        check_process_groups(self._queue.device)
        restorable_sizes.report_snapshot(contents, self._items, self.group)
        leaving = self._inbox.stop is not None and self._inbox.stop.leaving
        if self._intervals.in_memory and not self._memory.prepare(
            contents.part.size, leaving=leaving
        ):
            self._intervals = dataclasses.replace(self._intervals, in_memory=False)
        if self._intervals.in_memory:
            written = self._memory.write(contents, in_use=self._checkpoints.snapshots_in_use)
            self._step_counter.store_snapshot(self._step)
        elif checkpoint:
            # The node may not have enough memory for a second private copy.
            self._checkpoints.finish()
            written, _ = contents.write(SnapshotMemory().reserve(contents.part.size))
        if self._intervals.in_memory or checkpoint:
            self.guard.good_step = self._step
        self._snapshot_step, self._snapshot_at = self._step, time.monotonic()
        self._snapshot_durations.append(
            self._snapshot_at - start_time - self._memory.allocation_seconds
        )
        _log.debug(
            "snapshot taken", step=self._step, rank=self.group.rank, seconds=self._snapshot_seconds
        )
        if checkpoint:
            self._checkpoints.start([written], evaluation=evaluation)
            self._record = self._checkpoints.create_record()
            self._checkpoint_step, self._checkpoint_at = self._step, time.monotonic()

    def _start_final_save(self, measured: schedule.Measurements) -> None:
        """Keep the agent from starting a saver, and cancel a periodic checkpoint that would use up the grace period."""
        agent_channel.send(self._agent, agent_channel.FinalSaveStarted())
        self._lacks_final_save = False
        if not (measured.stop_requested and self._checkpoints.has_pending):
            return
        timeout = None
        if (stop := self._inbox.stop) is not None:
            remaining = stop.deadline - time.monotonic()
            timeout = pending_checkpoint_timeout(
                remaining, stop.checkpoint_seconds, measured.since_checkpoint
            )
        shortest = -self.group.maximum([-math.inf if timeout is None else -timeout])[0]
        with self._step_counter.saving():
            if math.isfinite(shortest) and not self._checkpoints.is_written_within(shortest):
                self._checkpoints.cancel()
                self.group.report(
                    f"cancelled the checkpoint of step {self._checkpoint_step} to save a later step"
                )

    def _end_final_save(self, *, is_saved: bool) -> None:
        agent_channel.send(
            self._agent, agent_channel.FinalSaveEnded(self._memory.latest if is_saved else None)
        )

    def _finish_saving(self, message: str = "") -> bool:
        """Wait for the replicas and the checkpoint in progress, and return whether the latest one was committed."""
        with self._step_counter.saving():
            self._memory.wait_for_replication()
            is_committed = self._checkpoints.finish()
            if is_committed and message:
                self.group.report(message)
            self.group.barrier()  # No rank may exit before all have the result of the commit.
        return is_committed

    def _wait_for_signal(self) -> None:
        """Let the agent send its stop signal, which replaces a deferred one.

        A script that handles it continues.
        """
        self.sigterm.stop()
        self._stopped = True
        agent_channel.planned_stop.set()
        agent_channel.send(self._agent, agent_channel.ReadyToStop())
        while not isinstance(agent_channel.receive(self._agent)[0], agent_channel.SignalSent):
            pass
