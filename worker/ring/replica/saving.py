"""Decides when a ring saves, and follows each save. See "Ring mode" in docs/design/checkpoints.md.

A checkpoint is copied between two steps. A snapshot starts there too, but a GPU downloads it during
the next step. No copy is usable before that step commits, which compares the members' states.
"""

from __future__ import annotations

import dataclasses
import math
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import torch
from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit._utils.errors import StateError
from reknit.checkpoint.manifest import checkpoint_id, run_of
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    Event,
    Member,
    WorkerRolledBack,
    WorldChanged,
)
from reknit.job.run.stopping import pending_checkpoint_timeout
from reknit.worker.device.pinning import pinning_device
from reknit.worker.process.failure import Left
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.agreement import Commit, Owners, SaveActivity, SaveStatus
from reknit.worker.state.checkpoints.committer import OUTAGE_TIMEOUT, Committer
from reknit.worker.state.checkpoints.pending import PendingCheckpoint, Stage
from reknit.worker.state.checkpoints.step_record import RecordFile
from reknit.worker.state.schedule import SaveSchedule
from reknit.worker.state.snapshots.contents import (
    PartContents,
)
from reknit.worker.state.snapshots.cost import SnapshotCost
from reknit.worker.state.snapshots.parts import Part, RingHeader
from reknit.worker.state.snapshots.protocol import read_header

from .node_snapshots import NodeSnapshots
from .restore import SavedStates
from .resume_check import ResumeCheck, StepRecord
from .shares import Division, ShareMemory, copy_share, lay_out

if TYPE_CHECKING:
    from reknit.worker.ring.data.batches import Batches
    from reknit.worker.ring.job.job import Job
    from reknit.worker.ring.job.ledger import Ledger

    from .replica import Replica

# The fractions of the grace period until which a leaving worker waits for a ring that can save, and
# for the storage. The rest lets the worker exit before it is killed.
_RING_WAIT_SHARE = 0.5
_SAVE_WAIT_SHARE = 0.9
_PAUSE_PER_SNAPSHOT = 20  # A snapshot before a pause makes that pause at most 5% longer.
_MIN_SNAPSHOT_INTERVAL = 0.1  # This also limits the attempts to take over a node's snapshots.
_POLL_INTERVAL = 0.05
# Seconds without progress until a final save that can be retried gives up. A writer looks at the
# progress of its peers only every 30 s.
_RETRY_AFTER = 40.0
# Seconds for which a checkpoint waits for memory. New writers could otherwise delay it forever.
_MAX_POSTPONEMENT = 300.0


@dataclasses.dataclass
class _Plan:
    """The size and the possible writers of a checkpoint that waits for memory."""

    since: float
    division: Division | None = None  # None if the state cannot be saved.
    device: torch.device | None = None
    candidates: Sequence[str] = ()


class Saving:
    """Proposes checkpoints and snapshots, and writes those on which the ring decides.

    A checkpoint is identified by the number of its steps. It is *taken* when the ring decides to
    write it, and *saved* once it is committed.

    Attributes:
        first_writer: The member that must write the values that may differ between the workers.
        is_partial: Whether this worker lacks some of these values.
        good_step: The step to which a failed audit would return, or None if there are no audits.
        resume_check: Compares the steps after a state that this worker has restored.
    """

    def __init__(
        self, job: Job, replica: Replica, batches: Batches, ledger: Ledger, preloaded_steps: int
    ) -> None:
        self._job = job
        self._context = context = job.context
        self._replica = replica
        self._batches = batches
        self._ledger = ledger
        self._preloaded_steps = preloaded_steps
        self._snapshots = NodeSnapshots(context)
        self._sources = SavedStates(
            job, replica, batches, ledger, self._snapshots.files, preloaded_steps=preloaded_steps
        )
        self._committer = Committer(
            context.worker, context, announce=self._announce, event_log=lambda: job.event_log
        )
        self._memory = ShareMemory()
        intervals = CheckpointSchedule(
            context.checkpoint_every_steps, context.checkpoint_every_seconds
        )
        self._schedule = SaveSchedule(intervals, now=time.monotonic())
        self._schedule.stable_since = math.inf  # Unknown until a restore or a commit.

        self.saved_steps = 0
        self.first_writer: Member | None = None
        self.is_partial = False
        self.good_step: int | None = None
        self.resume_check = ResumeCheck()
        self._record: RecordFile | None = None  # That of the latest periodic checkpoint.
        self._copied_step = -1  # The step before which this worker has made its latest copy.
        self._requested_steps = 0
        # Like a request, but that checkpoint waits for its memory. A preemption may leave no time
        # to write the frozen base, so an early checkpoint does that.
        self._wanted_steps = preloaded_steps + 1 if replica.base else 0
        self._had_other_nodes = False
        self._plan: _Plan | None = None
        self._previous: Commit | None = None  # The latest step, until `begin_step` has seen it.
        self._in_progress: Commit | None = None  # The step after which a checkpoint was taken.
        self._periodic: PendingCheckpoint | None = None  # The latest one that this worker started.
        self._checkpoint_seconds: float | None = None
        self._snapshot_due_at = 0.0
        self._cost = SnapshotCost()
        self._committed_at: float | None = None
        self._writes_checkpoints = context.checkpoints and bool(context.checkpoint_dir)
        self._leaving_since = math.inf
        self._awaited_steps: int | None = None  # What a leaving worker needs to have saved.

    def on_event(self, event: Event) -> None:
        """Handle an event of the job, on any thread."""
        run = self._context.run
        match event:
            case CheckpointRequested():
                self._requested_steps = max(self._requested_steps, event.at_step)
            case CheckpointCommitted() if run_of(event.checkpoint) == run:
                self.saved_steps = max(self.saved_steps, event.step)
                self._checkpoint_seconds = event.seconds
            case WorldChanged(status="running") if event.run == run:
                self._count_nodes(event.members)
            case CheckpointRestored() if event.run == run and event.checkpoint:
                self._committer.lineage.resumed_from = event.checkpoint
            case CheckpointFailed() if run_of(event.checkpoint) == run:
                pending = self._periodic
                if pending and pending.checkpoint == event.checkpoint and not pending.last_error:
                    self._committer.discard(pending, peer_error=event.reason)

    def _count_nodes(self, members: Sequence[Member]) -> None:
        """Want a checkpoint once this node is the last one, because its loss would be final."""
        is_member = any(member.worker == self._context.worker for member in members)
        has_other_nodes = any(member.node != self._context.node for member in members)
        if self._had_other_nodes and is_member and not has_other_nodes:
            self._wanted_steps = max(self._wanted_steps, self._job.step + 1)
        self._had_other_nodes = is_member and has_other_nodes

    def request_checkpoint(self, steps: int) -> None:
        """Propose a checkpoint of at least this many steps."""
        self._schedule.request_checkpoint(steps)

    def expect_pause(self, seconds: float) -> None:
        """Make a snapshot due, if it is cheap compared with a pause after the next step.

        A node that is preempted in that pause can save only its snapshot.
        """
        if seconds > _PAUSE_PER_SNAPSHOT * self._cost.seconds(self._snapshots.copier.seconds):
            self._snapshot_due_at = 0.0

    @property
    def can_write_base(self) -> bool:
        """Whether this worker can write the frozen base from its snapshots, without a new copy."""
        return bool(self._replica.base) and self._snapshots.is_writer

    def restorable_step(self) -> int:
        """Return the step of the latest state that this worker can restore, or -1 for none."""
        return max(self._sources.latest_step(), self._preloaded_steps or -1)

    def restore(
        self, world: WorldChanged, *, has_initial_weights: bool, inside_step: int | None
    ) -> tuple[int, int]:
        """Load a saved state because no member has the state, and return its step and chain."""
        self._drop_unconfirmed()
        self._snapshots.forget()
        self._record = None
        restored, uptime, self.resume_check = self._sources.restore(
            world, has_initial_weights=has_initial_weights, inside_step=inside_step
        )
        self._in_progress = None
        now = time.monotonic()
        self._schedule.stable_since = now - uptime
        self._schedule.record_checkpoint(restored.step, now)
        self._snapshot_due_at = 0.0
        if not restored.memory:
            self.saved_steps = restored.step
        return restored.step, restored.chain

    def begin_step(self, step: int) -> None:
        """Make the copy on which the previous step has decided, if any."""
        self._snapshots.settle()
        previous, self._previous = self._previous, None
        if previous is None or previous.step + 1 != step:
            return
        if previous.checkpoint:
            self._take_checkpoint(previous)
            return
        if previous.proposal.saving.is_wanted:
            self._plan_checkpoint(previous)
        if not previous.proposal.saving.delays_snapshot:
            self._take_snapshot(previous)

    def wait_for_download(self) -> None:
        """Let a snapshot finish reading the state, before a write outside an optimizer."""
        if self._snapshots.is_copying:
            self._replica.wait_for_devices()

    def follows_copy(self, first_round: int) -> bool:
        """Return whether this worker has saved the state before or inside the current step."""
        return self._copied_step >= first_round

    def record_step(self, step: int, record: StepRecord) -> None:
        """Keep the outcome of a step with the latest saved states, for a resume that repeats it."""
        digests = record.encode()
        self._snapshots.record_step(step, digests)
        if (file := self._record) and not file.is_complete:
            file.steps = file.steps | {step: {0: msgpack_codec.encode(digests)}}
            if len(file.steps).bit_count() == 1:  # Each write is a request to the storage.
                file.write_in_background()

    def status(self, step: int) -> SaveStatus:
        """Return this worker's part of a step's proposal."""
        now = time.monotonic()
        schedule = self._schedule
        uptime = max(0.0, now - schedule.stable_since)
        # A copy delays the whole ring, so all nodes take their snapshots before the same step.
        delays_snapshot = (
            now < self._snapshot_due_at or self._cost.is_measuring or self.resume_check.is_open
        )
        if not self._writes_checkpoints:
            return SaveStatus(delays_snapshot=delays_snapshot, uptime=uptime)

        if max(self.saved_steps, schedule.checkpoint_step) > step:
            # A peer has restored an earlier state.
            self._in_progress = None
            self.saved_steps = 0
            schedule.record_checkpoint(0, now)
        # This precedes the read of `saved_steps`, or a concurrent commit would look like a failure.
        activity = SaveActivity.IDLE
        if unfinished := self._committer.unfinished:
            is_writing = any(pending.stage < Stage.REPORTED for pending in unfinished)
            activity = SaveActivity.WRITING if is_writing else SaveActivity.COMMITTING
        plan = self._plan
        # During a checkpoint, a writer could not use its snapshots and would allocate in vain.
        has_memory = plan is not None and not unfinished and self._prepare_memory(plan)
        is_overdue = plan is not None and now - plan.since > _MAX_POSTPONEMENT
        return SaveStatus(
            taken=schedule.checkpoint_step,
            saved=self.saved_steps,
            awaited=self._awaited_steps if self._awaited_steps and self._seconds_left() > 0 else 0,
            is_due=schedule.is_checkpoint_due(step + 1, 0.0, self._requested_steps) or is_overdue,
            is_wanted=schedule.is_checkpoint_due(
                step + 1, now - schedule.checkpoint_time, self._wanted_steps
            ),
            lacks_memory=not has_memory,
            activity=activity,
            delays_snapshot=delays_snapshot,
            uptime=uptime,
            base_writer=self._context.worker if self.can_write_base else "",
        )

    def commit(self, commit: Commit) -> None:
        """Confirm the copies from before a step, and follow what the ring has decided in it."""
        self._previous = commit
        status = commit.proposal.saving
        now = time.monotonic()
        schedule = self._schedule
        schedule.stable_since = min(schedule.stable_since, now - status.uptime)
        self._snapshots.confirm()
        self._measure_step(now)
        for pending in self._committer.unfinished:
            if pending.awaits_verification:
                self._committer.mark_verified(pending)
            elif status.activity is not SaveActivity.WRITING:  # A missing writer has failed.
                self._committer.expect_no_more_reports(pending)

        self.saved_steps = max(self.saved_steps, status.saved)
        if self._in_progress and status.activity is SaveActivity.IDLE:
            start, self._in_progress = self._in_progress, None
            if self.saved_steps <= start.step:
                self._handle_failure(start, commit)
        if commit.checkpoint or not status.is_wanted:
            self._plan = None
        elif self._plan and status.activity is not SaveActivity.IDLE:
            self._plan.since = now  # It waits for the previous checkpoint, and not for memory.
        if commit.checkpoint:
            self._in_progress = commit
            schedule.record_checkpoint(commit.step + 1, now)
        elif status.taken > schedule.checkpoint_step:
            schedule.record_checkpoint(status.taken, now)

    def discard(self) -> None:
        """Discard the copies of a state that is about to be replaced, as it may be wrong."""
        if self._periodic and self._periodic.awaits_verification and not self._periodic.has_ended:
            reason = f"the state of {self._context.worker} differed from that of its peers"
            self._committer.fail(self._periodic, reason)
        self._previous = self._record = None
        self._schedule.stable_since = math.inf  # The new state may come from a peer's restore.
        if self._snapshots.is_writer:
            self.delete_snapshots()

    def request_leave(self, step: int) -> None:
        """Start the grace period, on any thread."""
        if self._writes_checkpoints and self._leaving_since == math.inf:
            self._leaving_since = time.monotonic()
            self._awaited_steps = step

    def waits_for_ring(self, step: int) -> bool:
        """Return whether this leaving worker waits for a ring that can save ``step`` steps."""
        has_time = self._seconds_left(_RING_WAIT_SHARE) > 0
        return self._awaited_steps is not None and self.saved_steps < step and has_time

    def save_final(
        self,
        step: int,
        chain: int,
        generation: int,
        writers: Sequence[str],
        check: Callable[[], object],
        *,
        can_retry: bool = False,
    ) -> str | None:
        """Write this worker's share of the agreed final state, and return any error to report.

        The first writer also commits the checkpoint. ``check`` raises if the ring has broken. With
        ``can_retry``, a failing storage ends the wait early, because `retry_final` follows.
        """
        try:
            pending = self._start_final(step, chain, generation, writers, "end")
        except StateError as error:
            if self._context.worker != writers[0]:
                raise  # Its peers would wait for this share. They start again without this worker.
            return f"{self._context.worker}: {error}"
        return self._wait_for_final(pending, check, can_retry=can_retry) if pending else None

    def retry_final(self, step: int, chain: int, generation: int) -> Callable[[], str | None]:
        """Copy the whole final state, and write it in the background without the peers.

        Returns:
            A function that waits for the checkpoint, and returns any error to report.
        """
        worker = self._context.worker
        try:
            pending = self._start_final(step, chain, generation, [worker], "end2")
        except StateError as error:
            reason = f"{worker}: {error}"
            return lambda: reason

        def wait() -> str | None:
            if pending is None:
                return None
            if not pending.has_ended:
                print_notice("the script has ended; waiting for the final checkpoint")
            return self._wait_for_final(pending, lambda: None, can_retry=False)

        return wait

    def _start_final(
        self, step: int, chain: int, generation: int, writers: Sequence[str], suffix: str
    ) -> PendingCheckpoint | None:
        is_writer = self._writes_checkpoints and self._context.worker in writers
        if not is_writer or self.saved_steps == step:
            return None
        is_first = self._context.worker == writers[0]
        writers = self._order_writers(writers)
        self.good_step = None
        self._drop_unconfirmed()  # The script has left its loop in the step that would confirm it.
        try:
            contents, division = self._capture(step, chain, generation, is_planned=True)
        except StateError:
            if is_first:  # It reports the error, which all writers have.
                raise
            return None
        pending = self._copy_share(contents, division, writers)
        if pending is not None:
            self._snapshots.drop_unsealed()  # No step follows that could confirm it.
            pending.checkpoint += suffix
            pending.retries_errors = True
            self._committer.start(pending)
        return pending

    def _wait_for_final(
        self, pending: PendingCheckpoint, check: Callable[[], object], *, can_retry: bool
    ) -> str | None:
        committer = self._committer
        directory = self._context.checkpoint_dir
        now = time.monotonic()
        deadlines = {}  # When a periodic checkpoint must make way, to fit into the grace period.
        for earlier in set(committer.unfinished) - {pending}:
            timeout = pending_checkpoint_timeout(
                self._seconds_left(), self._checkpoint_seconds, now - earlier.start_time
            )
            deadlines[earlier] = math.inf if timeout is None else now + timeout
        committer.reset_outage_timer()

        try:
            while self.saved_steps != pending.step:
                if pending.has_ended:
                    if pending.is_committed or committer.name != pending.writers[0]:
                        return None
                    return pending.last_error or "it was not committed"

                until_outage = committer.seconds_until_outage()
                if self._seconds_left() <= 0:
                    return pending.last_error or "it was not committed within the grace period"
                is_failing = pending.last_error or until_outage < OUTAGE_TIMEOUT - _RETRY_AFTER
                if until_outage <= 0 or (can_retry and is_failing):
                    return pending.last_error or f"timed out waiting for {directory}"
                for earlier, deadline in deadlines.items():
                    # A stall may affect only the earlier files, so they get half of the timeout.
                    is_overdue = until_outage < OUTAGE_TIMEOUT / 2 or time.monotonic() >= deadline
                    if earlier.stage < Stage.REPORTED and is_overdue:
                        committer.cancel(earlier)
                check()
                time.sleep(_POLL_INTERVAL)
            return None
        finally:
            committer.cancel(pending)

    def delete_snapshots(self) -> None:
        """Keep all workers from restoring this node's snapshots."""
        self._snapshots.forget()
        for file in self._snapshots.files:
            file.invalidate()

    def rollbacks_before_takeover(self, generation: int) -> list[WorkerRolledBack]:
        """Return the stored rollbacks, if the event log of this generation has been lost."""
        return self._sources.rollbacks_before_takeover(generation)

    def abandon_after(self, good_step: int, generation: int) -> None:
        """Keep all workers and later runs from restoring a state with more steps."""
        self._drop_unconfirmed()
        for file in self._snapshots.files:
            if (part := read_header(file.descriptor)) and part.step > good_step:
                file.invalidate()
        self._sources.abandon_checkpoints(good_step, generation)

    def close(self) -> None:
        """Stop writing checkpoints."""
        for pending in self._committer.unfinished:
            self._committer.cancel(pending)
        self._snapshots.settle(wait=True)  # The lock ends with the files, and no write may follow.
        self._memory.drop()

    def _uptime(self) -> float:
        return max(0.0, time.monotonic() - self._schedule.stable_since)

    def _handle_failure(self, start: Commit, end: Commit) -> None:
        """Replace a checkpoint that may have lost a writer. Otherwise the storage is at fault."""
        steps = start.step + 1
        if start.generation != end.generation:
            self._wanted_steps = max(self._wanted_steps, steps + 1)
        elif steps >= (self._awaited_steps or 0):
            self._awaited_steps = None

    def _seconds_left(self, share: float = _SAVE_WAIT_SHARE) -> float:
        return self._leaving_since + share * self._context.grace - time.monotonic()

    def _announce(self, event: CheckpointCommitted | CheckpointFailed) -> None:
        if isinstance(event, CheckpointCommitted):
            event = replace(event, good_step=self.good_step)
        self._job.post(event)
        if isinstance(event, CheckpointCommitted):
            self.on_event(event)
            notice = f"checkpoint of step {event.step} written without the broker: {event.path}"
        else:
            notice = f"checkpoint failed: {event.reason}"
        if self._job.is_offline:  # Otherwise the launcher reports the event.
            print_notice(notice)

    def _drop_unconfirmed(self) -> None:
        self._previous = None
        self._snapshots.settle(wait=True)
        self._snapshots.drop_unsealed()
        if self._periodic and self._periodic.awaits_verification:
            self._committer.discard(self._periodic)

    def _start_timer(self) -> float:
        self._replica.wait_for_devices()  # The previous step's kernels are no cost of the copy.
        return time.monotonic()

    def _capture(
        self,
        step: int,
        chain: int,
        generation: int,
        *,
        is_planned: bool = False,
        only_size: bool = False,
    ) -> tuple[PartContents, Division]:
        """Lay out the state. With ``only_size``, this reads no tensor, and cannot be saved."""
        captured = self._replica.capture(with_checksums=not only_size)
        captured.description = replace(
            captured.description,
            position=msgpack_codec.pack([self._batches.export(), self._ledger.export()]),
            is_finite=only_size or self._replica.is_finite(),
            conditions=self._sources.conditions,
        )
        if not only_size:
            self._copied_step = step
        is_recorded = self._ledger.covers(self.saved_steps, step)
        header = Part(
            step=step,
            rank=0,
            world_size=1,
            snapshot=(generation, step),
            uptime=self._uptime() if is_planned else 0.0,
            ring=RingHeader(self._job.terms, chain, self._preloaded_steps, is_recorded),
        )
        return lay_out(captured, header)

    def _take_snapshot(self, after: Commit) -> None:
        snapshots = self._snapshots
        if self._leaves_snapshots_to_peer():
            snapshots.unlock()
        elif snapshots.try_to_lock() and not snapshots.is_allocating():
            started = self._start_timer()
            # `ScriptChecks` reports an unserializable state. Checksums need device memory.
            with suppress(StateError, torch.OutOfMemoryError):
                contents, _ = self._capture(after.step + 1, after.chain, after.generation)
                if not snapshots.start(contents) and snapshots.is_allocating():
                    return  # The snapshot stays due.
            self._cost.record_snapshot(time.monotonic() - started, is_copying=snapshots.is_copying)
        self._schedule_snapshot(self._cost.seconds(0.0) if snapshots.is_writer else 0.0)

    def _measure_step(self, now: float) -> None:
        """Schedule the next snapshot once the steps have shown the cost of the latest one."""
        previous, self._committed_at = self._committed_at, now
        if previous is None:
            return
        was_measuring = self._cost.is_measuring
        self._cost.record_step(now - previous, is_copying=self._snapshots.is_copying)
        if was_measuring and not self._cost.is_measuring:
            copier = self._snapshots.copier
            is_wrong = copier.has_failed  # Such a copy is repeated at once.
            self._schedule_snapshot(0.0 if is_wrong else self._cost.seconds(copier.seconds))

    def _leaves_snapshots_to_peer(self) -> bool:
        first, context = self.first_writer, self._context
        has_better_peer = first and first.node == context.node and first.worker != context.worker
        return bool(self.is_partial or has_better_peer)

    def _order_writers(self, writers: Sequence[str]) -> list[str]:
        """Put `first_writer` first, if it is among them."""
        first = self.first_writer and self.first_writer.worker
        ordered = sorted(writers, key=lambda writer: writer != first)
        if self.is_partial and ordered[0] == self._context.worker:
            raise Left("only the former main process had the whole state", os.EX_TEMPFAIL)
        return ordered

    def _schedule_snapshot(self, cost: float) -> None:
        cost += self._replica.base_seconds  # The step after a snapshot compares the base.
        interval = self._schedule.intervals.snapshot_interval(cost, self._uptime())
        self._snapshot_due_at = time.monotonic() + max(interval, _MIN_SNAPSHOT_INTERVAL)

    def _candidates(self, owners: Owners, commit: Commit) -> list[str]:
        """Return the members that may write a periodic checkpoint, in order."""
        workers = [owner.worker for owner in owners if owner.worker not in commit.released]
        first = self.first_writer and self.first_writer.worker
        if first and first not in (*workers, *commit.released):
            workers.append(first)
        base_writer = commit.proposal.saving.base_writer
        return sorted(workers, key=lambda worker: (worker != first, worker != base_writer))

    def _plan_checkpoint(self, after: Commit) -> None:
        """Find out which memory this worker needs for the checkpoint that the ring wants."""
        if self._plan is None:
            self._plan = _Plan(time.monotonic())
            with suppress(StateError, RuntimeError):  # The checkpoint reports the error.
                contents, self._plan.division = self._capture(
                    after.step + 1, after.chain, after.generation, only_size=True
                )
                self._plan.device = pinning_device(contents.tensors)
        self._plan.candidates = self._candidates(after.next_owners, after)

    def _prepare_memory(self, plan: _Plan) -> bool:
        """Return whether `_copy_share` would not wait, and otherwise work toward that."""
        snapshots, worker = self._snapshots, self._context.worker
        if plan.division is None:
            return True
        writers = plan.division.select_writers(plan.candidates)
        if worker not in writers:
            return True
        if snapshots.is_copying:
            return False
        if self._can_write_from_snapshot():
            is_ready = snapshots.prepare(plan.division.part.size, plan.device)
            if snapshots.is_writer:  # Otherwise the node has too little memory for snapshots.
                return is_ready
        return self._memory.prepare(plan.division, writers, worker)

    def _can_write_from_snapshot(self) -> bool:
        if self._leaves_snapshots_to_peer():
            return False
        return self._snapshots.try_to_lock() and not self._snapshots.is_being_read

    def _take_checkpoint(self, after: Commit) -> None:
        worker = self._context.worker
        owners = self._candidates(after.owners, after)
        if worker not in owners:
            return
        owners = self._order_writers(owners)
        step = after.step + 1
        started = self._start_timer()
        try:
            contents, division = self._capture(
                step, after.chain, after.generation, is_planned=bool(after.proposal.leaving)
            )
            pending = self._copy_share(contents, division, owners)
        except (StateError, RuntimeError) as error:  # For example, the device has no free memory.
            name = checkpoint_id(self._context.run, after.generation, step)
            self._announce(
                CheckpointFailed(checkpoint=name, reason=str(error), step=step, worker=worker)
            )
            return
        if pending:
            pending.cost = time.monotonic() - started
            if self._snapshots.is_being_read:
                self._schedule_snapshot(pending.cost)
            pending.awaits_verification = True
            self._periodic = pending
            self._committer.start(pending)
            self._record = RecordFile(*self._committer.watch(pending))

    def _copy_share(
        self, contents: PartContents, division: Division, candidates: Sequence[str]
    ) -> PendingCheckpoint | None:
        """Return this worker's share of a checkpoint, unless the state needs fewer writers."""
        context = self._context
        part = contents.part
        writers = division.select_writers(candidates)
        if context.worker not in writers:
            return None

        pending = PendingCheckpoint(
            checkpoint=checkpoint_id(context.run, *part.snapshot),
            step=part.step,
            generation=part.generation,
            writers=writers,
            fingerprint=part.replicated_digest,
            workers=len(candidates),
            ring=part.ring,
            is_urgent=self._leaving_since < math.inf,
        )
        file = None
        if self._can_write_from_snapshot():
            file = self._snapshots.write_for(pending, contents)
        # An earlier checkpoint may still need the pages.
        if file or self._committer.unfinished:
            self._memory.drop()
        pending.shares = copy_share(
            contents,
            division,
            writers,
            context.worker,
            self._committer.writer,
            file=file,
            private=self._memory,
        )
        if not file and self._snapshots.describe_shortage(part.size):
            self._memory.drop()  # Otherwise it is reused, which avoids page faults.
        return pending
