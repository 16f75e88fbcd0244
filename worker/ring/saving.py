"""Takes a ring's checkpoints and snapshots. See "Ring mode" in docs/design/checkpoints.md.

Both consist of one part of ``worker.state.snapshots``, which is copied between two steps. A copy
becomes usable when the next step commits, because the members have then compared that state.
"""

from __future__ import annotations

import fcntl
import math
import mmap
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import torch
from msgspec.structs import replace

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import CheckpointError, StateError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.chunks import MIN_CHUNK_BYTES
from reknit.checkpoint.description import Piece, Slice, aligned, pieces_of
from reknit.checkpoint.manifest import INDEX_NUMBER, checkpoint_id, run_of
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.config.child_process_env import WorkerContext
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    Event,
    Member,
    WorldChanged,
)
from reknit.job.run.stopping import pending_checkpoint_timeout
from reknit.worker.process.devices import current_stream
from reknit.worker.process.failure import Left
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.state.checkpoints.committer import OUTAGE_TIMEOUT, Committer
from reknit.worker.state.checkpoints.pending import PendingCheckpoint, Share, Stage
from reknit.worker.state.schedule import SaveSchedule
from reknit.worker.state.snapshots import memory
from reknit.worker.state.snapshots.contents import (
    Bucket,
    Holders,
    PartContents,
    append_metadata,
    digest,
    place,
)
from reknit.worker.state.snapshots.parts import MAX_COPIES_PER_PART, Part, RingHeader
from reknit.worker.state.snapshots.protocol import read_header
from reknit.worker.state.tensors.tensor_bytes import RunningChecksum, checksums, on_device

from .agreement import Commit, SaveActivity, SaveStatus
from .restore import SavedStates

if TYPE_CHECKING:
    from .data.batches import Batches
    from .job import Job
    from .ledger import Ledger
    from .replica import Replica

# The fractions of the grace period until which a leaving worker waits for a ring that can save, and
# for the storage. The rest lets the worker exit before it is killed.
_RING_WAIT_SHARE = 0.5
_SAVE_WAIT_SHARE = 0.9
_MIN_SNAPSHOT_INTERVAL = 0.1  # This also limits the attempts to take over a node's snapshots.
_POLL_INTERVAL = 0.05
# Seconds without progress until a final save that can be retried gives up. A writer looks at the
# progress of its peers only every 30 s.
_RETRY_AFTER = 40.0
_SHARE_ALIGNMENT = 4096  # Direct I/O needs it.

_log = log.get("checkpoint")


class Saving:
    """Proposes checkpoints and snapshots, and writes those on which the ring decides.

    A checkpoint is identified by the number of its steps. It is *taken* when the ring decides to
    write it, and *saved* once it is committed.

    Attributes:
        first_writer: The member that must write the values that may differ between the workers.
        is_partial: Whether this worker lacks some of these values.
        good_step: The step to which a failed audit would return, or None if there are no audits.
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
        self._snapshots = _NodeSnapshots(context)
        self._sources = SavedStates(
            job, replica, batches, ledger, self._snapshots.files, preloaded_steps=preloaded_steps
        )
        self._committer = Committer(
            context.worker, context, announce=self._announce, event_log=lambda: job.event_log
        )
        self._memory = memory.SnapshotMemory()  # For a share that no snapshot provides.
        intervals = CheckpointSchedule(
            context.checkpoint_every_steps, context.checkpoint_every_seconds
        )
        self._schedule = SaveSchedule(intervals, now=time.monotonic())
        self._schedule.stable_since = math.inf  # Unknown until a restore or a commit.

        self.saved_steps = 0
        self.first_writer: Member | None = None
        self.is_partial = False
        self.good_step: int | None = None
        # A preemption may leave no time to write the frozen base, so an early checkpoint does that.
        self._requested_steps = preloaded_steps + 1 if replica.base else 0
        self._previous: Commit | None = None  # The latest step, until `begin_step` has seen it.
        self._in_progress: Commit | None = None  # The step after which a checkpoint was taken.
        self._periodic: PendingCheckpoint | None = None  # The latest one that this worker started.
        self._checkpoint_seconds: float | None = None
        self._snapshot_due_at = 0.0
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
            case CheckpointRestored() if event.run == run and event.checkpoint:
                self._committer.lineage.resumed_from = event.checkpoint
            case CheckpointFailed() if run_of(event.checkpoint) == run:
                pending = self._periodic
                if pending and pending.checkpoint == event.checkpoint and not pending.last_error:
                    self._committer.discard(pending, peer_error=event.reason)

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
        restored, uptime = self._sources.restore(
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
        previous, self._previous = self._previous, None
        if previous is None or previous.step + 1 != step:
            return
        if previous.checkpoint:
            self._take_checkpoint(previous)
        elif not previous.proposal.saving.delays_snapshot:
            self._take_snapshot(previous)

    def status(self, step: int) -> SaveStatus:
        """Return this worker's part of a step's proposal."""
        now = time.monotonic()
        schedule = self._schedule
        uptime = max(0.0, now - schedule.stable_since)
        # A copy delays the whole ring, so all nodes take their snapshots before the same step.
        delays_snapshot = now < self._snapshot_due_at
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
        return SaveStatus(
            taken=schedule.checkpoint_step,
            saved=self.saved_steps,
            awaited=self._awaited_steps if self._awaited_steps and self._seconds_left() > 0 else 0,
            is_due=schedule.is_checkpoint_due(
                step + 1, now - schedule.checkpoint_time, self._requested_steps
            ),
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
        if self._snapshots.unconfirmed:
            self._snapshots.confirm()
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
        self._previous = None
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
            contents, common_size = self._capture(step, chain, generation, is_planned=True)
        except StateError:
            if is_first:  # It reports the error, which all writers have.
                raise
            return None
        pending = self._copy_share(contents, common_size, writers)
        if pending is not None:
            self._snapshots.unconfirmed = None  # No step follows that could confirm it.
            pending.checkpoint += suffix
            pending.retries_errors = True
            self._committer.start(pending)
        return pending

    def _wait_for_final(
        self, pending: PendingCheckpoint, check: Callable[[], object], *, can_retry: bool
    ) -> str | None:
        try:
            return self._poll_final(pending, check, can_retry=can_retry)
        finally:
            self._committer.cancel(pending)

    def delete_snapshots(self) -> None:
        """Keep all workers from restoring this node's snapshots."""
        self._snapshots.unconfirmed = None
        for file in self._snapshots.files:
            file.invalidate()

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
        self._memory.drop()

    def _uptime(self) -> float:
        return max(0.0, time.monotonic() - self._schedule.stable_since)

    def _handle_failure(self, start: Commit, end: Commit) -> None:
        """Replace a checkpoint that may have lost a writer. Otherwise the storage is at fault."""
        steps = start.step + 1
        if start.generation != end.generation:
            self._requested_steps = max(self._requested_steps, steps + 1)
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
        self._snapshots.unconfirmed = None
        if self._periodic and self._periodic.awaits_verification:
            self._committer.discard(self._periodic)

    def _start_timer(self) -> float:
        # CUDA spins while it waits, so the previous step's kernels would count as CPU time.
        if device := self._replica.tracked.items.device():
            current_stream(device).synchronize()
        return time.thread_time()

    def _capture(
        self, step: int, chain: int, generation: int, *, is_planned: bool = False
    ) -> tuple[PartContents, int]:
        """Lay out the state, and return how many bytes after the base are equal on all members."""
        captured = self._replica.capture()
        stored = list(captured.description.tensors)
        common = {*captured.description.parameters, *captured.optimizer_tensors}
        order = sorted(range(len(stored)), key=lambda i: (i not in common, stored[i].path))
        groups = [[i for i in order if stored[i].in_base == in_base] for in_base in (True, False)]
        buckets = [Bucket(id=0, key=0, indices=group) for group in groups if group]
        holders = {0: Holders.of([0], rank=0)}
        stored, slices = place(stored, buckets, holders, rank=0)
        leading = [stored[index] for index in order[: len(common)]]
        base_size = slices[-1].offset

        description = replace(
            captured.description,
            tensors=tuple(stored),
            position=msgpack_codec.pack([self._batches.export(), self._ledger.export()]),
            is_finite=self._replica.is_finite(),
        )
        is_recorded = self._ledger.covers(self.saved_steps, step)
        header = Part(
            step=step,
            rank=0,
            world_size=1,
            snapshot=(generation, step),
            uptime=self._uptime() if is_planned else 0.0,
            replicated_digest=digest([(entry.size, entry.checksum) for entry in leading]),
            base_size=base_size,
            ring=RingHeader(self._job.terms, chain, self._preloaded_steps, is_recorded),
        )
        part, metadata = append_metadata(header, slices, description)
        contents = PartContents(part, holders, captured.tensors, description, metadata)
        return contents, sum(aligned(entry.size) for entry in leading) - base_size

    def _take_snapshot(self, after: Commit) -> None:
        cost = 0.0
        if self._leaves_snapshots_to_peer():
            self._snapshots.unlock()
        elif self._snapshots.try_to_lock():
            started = self._start_timer()
            # `ScriptChecks` reports an unserializable state. Checksums need device memory.
            with suppress(StateError, torch.OutOfMemoryError):
                contents, _ = self._capture(after.step + 1, after.chain, after.generation)
                started += self._snapshots.write(contents)
            cost = time.thread_time() - started
        self._schedule_snapshot(cost)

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

    def _take_checkpoint(self, after: Commit) -> None:
        worker = self._context.worker
        owners = [owner.worker for owner in after.owners if owner.worker not in after.released]
        if self.first_writer and self.first_writer.worker not in (*owners, *after.released):
            owners.append(self.first_writer.worker)
        if worker not in owners:
            return
        owners.sort(key=lambda owner: owner != after.proposal.saving.base_writer)
        owners = self._order_writers(owners)
        step = after.step + 1
        started = self._start_timer()
        try:
            contents, common_size = self._capture(
                step, after.chain, after.generation, is_planned=bool(after.proposal.leaving)
            )
            pending = self._copy_share(contents, common_size, owners)
        except (StateError, RuntimeError) as error:  # For example, the device has no free memory.
            name = checkpoint_id(self._context.run, after.generation, step)
            self._announce(
                CheckpointFailed(checkpoint=name, reason=str(error), step=step, worker=worker)
            )
            return
        if pending:
            pending.cost = time.thread_time() - started
            if self._snapshots.is_being_read:
                self._schedule_snapshot(pending.cost)
            pending.awaits_verification = True
            self._periodic = pending
            self._committer.start(pending)

    def _copy_share(
        self, contents: PartContents, common_size: int, candidates: Sequence[str]
    ) -> PendingCheckpoint | None:
        """Return this worker's share of a checkpoint, unless the state needs fewer writers."""
        context = self._context
        part = contents.part
        writers = candidates[: math.ceil(common_size / MIN_CHUNK_BYTES) or 1]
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
        if not self._leaves_snapshots_to_peer():
            file = self._snapshots.write_for(pending, contents)
        # An earlier checkpoint may still need the pages.
        if file or self._committer.unfinished:
            self._memory.drop()
        writer = self._committer.writer

        def read(wanted: Slice, own: memory.SnapshotMemory) -> tuple[Buffer, Callable[[], bool]]:
            pieces = list(pieces_of(contents.description.tensors, [replace(wanted, offset=0)]))
            if file:
                buffer = file.allocate(part.size)[wanted.offset + wanted.start :][: wanted.size]
            else:
                buffer = own.reserve(wanted.size)
                memory.copy_pieces(contents.tensors, pieces, buffer)
            return buffer, _make_check(contents, pieces, buffer)

        # The first writer has the last share, which extends over the values that may differ.
        is_first = context.worker == writers[0]
        number = writers[::-1].index(context.worker)
        share_size = common_size // len(writers) // _SHARE_ALIGNMENT * _SHARE_ALIGNMENT
        rest = part.slices[-1]
        start = number * share_size
        size = rest.size - start if is_first else share_size
        buffer, check = read(replace(rest, start=start, size=size), self._memory)
        if not file and self._snapshots.describe_shortage(part.size):
            self._memory.drop()  # Otherwise it is reused, which avoids page faults.
        first_number = writer.count_chunks(part.base_size) + number * writer.count_chunks(
            share_size
        )
        files = writer.split(buffer.data, first_number)
        shares = [Share(files, check)]
        if is_first:
            metadata = contents.metadata
            buffer.data[part.description_offset - rest.offset - start :][: len(metadata)] = metadata
            files[INDEX_NUMBER] = memoryview(msgpack_codec.encode([part]))
        # It also has the whole base, whose files must not depend on the number of writers.
        if is_first and part.base_size:
            buffer, check = read(part.slices[0], memory.SnapshotMemory())
            shares.append(Share({}, check, writer.split(buffer.data, 0)))
        pending.shares = shares
        return pending

    def _poll_final(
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
                # A stall may affect only the earlier files, so half of the timeout is reserved.
                is_overdue = until_outage < OUTAGE_TIMEOUT / 2 or time.monotonic() >= deadline
                if earlier.stage < Stage.REPORTED and is_overdue:
                    committer.cancel(earlier)
            check()
            time.sleep(_POLL_INTERVAL)
        return None


def _make_check(
    contents: PartContents, pieces: Sequence[Piece], buffer: Buffer
) -> Callable[[], bool]:
    """Return the `Share.is_finite` of a buffer that holds these pieces of the tensors."""
    description = contents.description
    expected = [stored.checksum for stored in description.tensors]
    for index, first, size, _ in pieces:
        if size < description.tensors[index].size:  # The range cuts through at most two tensors.
            (expected[index],) = checksums(
                [on_device(contents.tensors[index], first, first + size)]
            )

    def check() -> bool:
        for index, _, size, offset in pieces:
            checksum = RunningChecksum(device_checksum=description.tensors[index].device_checksum)
            checksum.update(buffer[offset : offset + size])
            if checksum.value() != expected[index]:
                raise CheckpointError(
                    "a snapshot does not match the digest that the workers agreed on, which may "
                    "indicate faulty memory"
                )
        return description.is_finite

    return check


class _NodeSnapshots:
    """The two files that the node's agent holds. The worker that locks them writes them in turn.

    While a checkpoint reads one file, all snapshots go to the other, so that neither training nor
    snapshots wait for the storage.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self.files: list[memory.SnapshotFile] = []
        with suppress(OSError):  # If the agent has exited, training continues without snapshots.
            self.files = [memory.SnapshotFile(os.open(path, os.O_RDWR)) for path in context.memory]
        self.is_writer = False
        self.unconfirmed: tuple[memory.SnapshotFile, Part] | None = None
        self._checked_size = 0
        self._reader: PendingCheckpoint | None = None
        self._file_of_reader: memory.SnapshotFile | None = None

    @property
    def is_being_read(self) -> bool:
        """Whether a checkpoint still needs the data of a file."""
        return bool(self._reader and self._reader.shares)

    def try_to_lock(self) -> bool:
        """Return whether this worker writes the snapshots, which it then does until `unlock`."""
        if self.files and not self.is_writer:
            with suppress(OSError):
                fcntl.flock(self.files[0].descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self.is_writer = True
        return self.is_writer

    def unlock(self) -> None:
        """Let another worker write the snapshots, once no checkpoint reads them."""
        if self.is_writer and not self.is_being_read:
            self.is_writer = False
            self.unconfirmed = None
            for file in self.files:
                file.present.clear()
            fcntl.flock(self.files[0].descriptor, fcntl.LOCK_UN)

    def describe_shortage(self, size: int) -> str | None:
        """Return why the node cannot keep its copies of a state, if it cannot."""
        if size > self._checked_size:
            descriptors = [file.descriptor for file in self.files]
            budget = memory.memory_budget(self._context.snapshot_memory, descriptors)
            # The default budget is most of the free memory, of which each joiner needs one copy.
            joiners = 0 if self._context.snapshot_memory else self._context.local_workers
            if (needed := (MAX_COPIES_PER_PART + joiners) * size) > budget:
                return memory.describe_shortage(self._context.node, needed, budget)
            self._checked_size = size + memory.headroom(size)
        return None

    def write(self, contents: PartContents) -> float:
        """Overwrite the older snapshot. Return the CPU time of the allocation, which is rare."""

        def recency(file: memory.SnapshotFile) -> tuple[int, ...]:
            part = read_header(file.descriptor)
            return part.snapshot if part else ()

        started = time.thread_time()
        reserved = self._file_of_reader if self.is_being_read else None
        file = min((each for each in self.files if each is not reserved), key=recency)
        file.invalidate()
        self.unconfirmed = None
        size = contents.part.size
        try:
            if shortage := self.describe_shortage(size):
                raise StateError(shortage)
            # Both files are allocated together, so that a run needs no further memory later on.
            for each in self.files:
                each.allocate(size, pin_for=memory.pinning_device(contents.tensors))
        except (StateError, OSError) as error:
            if not reserved:  # Otherwise a later attempt frees the files.
                self._disable(error)
            return 0.0
        seconds = time.thread_time() - started
        contents.write(file.allocate(size), file.present)
        self.unconfirmed = file, contents.part
        return seconds

    def write_for(
        self, reader: PendingCheckpoint, contents: PartContents
    ) -> memory.SnapshotFile | None:
        """Try to write a snapshot, whose file then stays unchanged while ``reader`` has shares."""
        if not self.try_to_lock() or self.is_being_read:
            return None
        self.write(contents)
        if not self.unconfirmed:
            return None
        self._reader = reader
        self._file_of_reader, _ = self.unconfirmed
        return self._file_of_reader

    def confirm(self) -> None:
        """Make the snapshot from the last `write` usable."""
        assert self.unconfirmed
        file, part = self.unconfirmed
        self.unconfirmed = None
        file.seal(part)

    def _disable(self, error: Exception) -> None:
        _log.warning("in-memory snapshots are disabled", reason=str(error))
        # The files stay open, so that the lock keeps the node's other workers from trying again.
        self.is_writer = False
        self._locked_files, self.files = self.files, []
        for file in self._locked_files:
            file.invalidate()
            with suppress(OSError):
                file.mapping.madvise(mmap.MADV_REMOVE)
