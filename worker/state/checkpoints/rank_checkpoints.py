"""Writes the in-memory snapshots of restart mode to storage.

Each rank passes its part to a `Committer`. This module adds what the ranks must agree on: which
checkpoints are queued, and for how long they wait. See "Storage outages" in docs/design/state.md.
"""

from __future__ import annotations

import itertools
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeVar

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError, StoreUnreachable
from reknit.checkpoint.deadline import list_within
from reknit.checkpoint.latest import candidates, read_latest_on_all_ranks
from reknit.checkpoint.manifest import INDEX_NUMBER, Manifest, checkpoint_id
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.policy import latest_up_to
from reknit.checkpoint.storage import StoragePath
from reknit.checkpoint.tensor_layout import chunk_count
from reknit.config.child_process_env import RunContext
from reknit.events import CheckpointCommitted, CheckpointFailed
from reknit.worker.process import agent_channel
from reknit.worker.state import schedule
from reknit.worker.state.group import Group
from reknit.worker.state.restore_order import RunPosition, position_in
from reknit.worker.state.saved import PartSource
from reknit.worker.state.schedule import Wait
from reknit.worker.state.snapshots.contents import WrittenPart
from reknit.worker.state.snapshots.parts import Part, SnapshotId, loss_history_of
from reknit.worker.state.verification.checkpoint_record import CheckpointRecord

from .committer import Committer
from .pending import PendingCheckpoint, Share, Stage
from .source import CheckpointSource
from .writer import MAX_THREADS

T = TypeVar("T")

# Seconds between the collectives in which waiting ranks compare their progress.
_POLL_INTERVAL = 0.25
# Seconds by which a checkpoint in progress may delay the alert about a loss spike.
_COMMIT_TIMEOUT = 30.0
# Seconds by which a commit may delay the exit of a script that has failed.
_FAILED_EXIT_TIMEOUT = 1.0


class _WriteProgress(NamedTuple):
    """The progress of all ranks with the pending checkpoints."""

    is_writing: bool
    age: float  # Seconds since the latest checkpoint was started or concluded.
    idle: float  # Seconds since the storage last completed an operation for any rank.


class Checkpoints:
    """The checkpoints of one run.

    The methods that find, start or finish a checkpoint are collective.

    A checkpoint is *pending* from :meth:`start` until no rank writes it anymore, and
    :meth:`conclude_oldest` then makes it *concluded*. Rank 0 commits it in the background,
    independently of that call.

    :meth:`finish_result` marks the checkpoint at the end of a training as *final*. If it cannot be
    committed promptly, it is retried in the background. It is also the job's *result* until
    :meth:`continue_training`, and the job cannot complete while its result is unsaved.

    Only the training thread changes the queue. The committer's threads call :meth:`_announce`.

    Args:
        announced: The generation and step of the run's latest checkpoint in the event log.
        local_ranks: The number of ranks whose parts this process writes.
    """

    def __init__(
        self,
        group: Group,
        agent: socket.socket,
        context: RunContext,
        event_log: str = "",
        *,
        announced: tuple[int, int] | None = None,
        local_ranks: int = 1,
    ) -> None:
        # The event log on whose behalf rank 0 commits. See :func:`commit`.
        self.event_log = event_log
        self._group = group
        self._agent = agent
        self._context = context
        self._announced = announced
        self._committer = Committer(
            f"rank{group.rank}",
            context,
            announce=self._announce,
            event_log=lambda: self.event_log,
            local_writers=int(os.environ["LOCAL_WORLD_SIZE"]),
            threads=MAX_THREADS * local_ranks,
        )
        # The checkpoints that some rank may be writing, oldest first.
        self._queue: dict[PendingCheckpoint, SnapshotId] = {}
        # The latest checkpoint that all ranks have finished writing.
        self._concluded: PendingCheckpoint | None = None
        # The checkpoint that was started last, even if it has ended.
        self._newest: PendingCheckpoint | None = None
        # The checkpoint after a loop, until the script trains again.
        self._result: PendingCheckpoint | None = None
        # The checkpoints at the ends of trainings. Later checkpoints require them, so they are
        # never cancelled.
        self._final: dict[PendingCheckpoint, SnapshotId] = {}
        # Orders the messages about the result, which the committer's threads also send.
        self._result_lock = threading.Lock()
        # When the latest checkpoint was started or concluded.
        self._started_at = time.monotonic()
        # Whether a wait has timed out, so that training does not wait for that operation again.
        self._has_stalled = False
        # Whether `warn_if_slow` has printed its warning.
        self._has_exceeded_grace = False
        # The warnings since the latest commit.
        self._warnings: set[str] = set()
        # The latest checkpoint that rank 0 has listed.
        self._listed: Manifest | None = None

    @property
    def has_pending(self) -> bool:
        """Whether a checkpoint has been started, but not concluded.

        The value is the same on all ranks.
        """
        return bool(self._queue)

    @property
    def snapshots_in_use(self) -> set[SnapshotId]:
        """The snapshots from whose memory this rank may still be writing files."""
        return {
            snapshot for pending, snapshot in (self._queue | self._final).items() if pending.shares
        }

    @property
    def unsaved_final_bytes(self) -> int:
        """The memory that this rank holds for final checkpoints that are not stored yet."""
        shares = [share for pending in self._final for share in pending.shares]
        return sum(len(data) for share in shares for data in share.files.values())

    @property
    def newest_directory(self) -> str:
        """The directory of the checkpoint that was started last."""
        assert self._newest is not None
        return self._newest.directory

    @property
    def _oldest(self) -> PendingCheckpoint | None:
        return next(iter(self._queue), None)

    def _list_resumable(self) -> list[Manifest]:
        """Return the intact checkpoints that this run may resume from, latest first."""
        context = self._context
        listed = list_within(context.checkpoint_dir, context.job)
        usable = candidates(
            listed, run=context.run, resume=context.resume, after=context.resume_run
        )
        return [item.manifest for item in usable if item.manifest and not item.problem]

    def latest_step_and_age(self) -> tuple[int, float]:
        """Return the step and the age in seconds of the checkpoint at :meth:`latest_position`.

        Without a checkpoint, the step is 0 and the age is infinite.
        """
        if self._group.rank != 0:  # Only rank 0 lists the checkpoints.
            local = (0, 0.0)
        elif self._listed is None:
            local = (0, math.inf)
        else:
            local = (self._listed.step, max(0.0, time.time() - self._listed.created))
        step, age = self._group.maximum(local)
        return int(step), age

    def latest_step_up_to(self, step: int) -> int | None:
        """Return the step of the latest checkpoint up to ``step``, or None.

        Any thread of one rank may call this.

        Raises:
            StoreUnreachable: If the storage is unavailable, or is still writing the only such
                checkpoint.
        """
        awaited = [pending for pending in self._committer.unfinished if pending.step <= step]
        have_ended = self._committer.wait_for(
            lambda: all(pending.has_ended for pending in awaited), _COMMIT_TIMEOUT
        )
        latest = latest_up_to(self._list_resumable(), step)
        if latest is not None:
            return latest.step

        is_outcome_known = have_ended and self._group.rank == 0  # Only rank 0 waits for the commit.
        if awaited and not is_outcome_known:
            raise StoreUnreachable(f"the checkpoint of step {awaited[0].step} is not committed yet")
        return None

    def latest_position(self) -> RunPosition | None:
        """Return the position of this run's latest checkpoint.

        If the storage is unavailable, the event log decides.
        """
        position = self._find_latest_position() if self._group.rank == 0 else None
        agreed: RunPosition | None = self._group.broadcast(position, RunPosition | None, source=0)
        return agreed

    def _find_latest_position(self) -> RunPosition | None:
        """List the checkpoints on rank 0, and make the latest one the parent of the next."""
        fallback = None
        try:
            manifests = self._list_resumable()
        except StoreUnreachable as error:
            self._warn(f"the checkpoints are unavailable: {error}")
            if self._announced is not None:
                fallback = RunPosition(*self._announced)
        else:
            self._listed = manifests[0] if manifests else None
            self._committer.parent = self._listed

        position = position_in(self._context.run, self._listed)
        return fallback if position is None else position

    def open_latest(self, read: Callable[[PartSource], T]) -> tuple[Manifest, T] | None:
        """Return the latest checkpoint that all ranks can read, or ``None`` if none exists.

        Args:
            read: Reads this rank's state from a checkpoint, and raises ``CheckpointError`` if it is
                damaged.

        Raises:
            CheckpointError: If all checkpoints are damaged, or only some ranks find one.
        """
        context = self._context

        def read_checkpoint(path: StoragePath) -> tuple[Manifest, T]:
            source = CheckpointSource(path)
            try:
                return source.manifest, read(source)
            except CheckpointError as error:
                raise CheckpointError(f"{path.name}: {error}") from error

        opened, skipped = read_latest_on_all_ranks(
            context.checkpoint_dir,
            context.job,
            read_checkpoint,
            lambda name: self._group.all_gather(name, str),
            run=context.run,
            resume=context.resume,
            after=context.resume_run,
        )
        for reason in skipped:
            self._group.report(f"warning: skipped a checkpoint: {reason}")
        if opened is None:
            self._committer.parent = None
        else:
            self._committer.parent, _ = opened
        return opened

    def start(
        self,
        written: Sequence[WrittenPart],
        *,
        saver: int | None = None,
        after_failure: bool = False,
        evaluation: Mapping[str, float] | None = None,
    ) -> None:
        """Start to write a snapshot as a checkpoint in the background.

        Each part must be passed by exactly one rank.

        Args:
            written: The parts that this rank writes. They must not change while they are in
                :attr:`snapshots_in_use`.
            saver: See :func:`checkpoint_id`. Such a checkpoint is not committed before
                :meth:`finish`.
            after_failure: Whether the job is failing, so that the checkpoint must not displace
                older ones.
            evaluation: The value of the metric of ``--keep-best`` for this state, by name.
        """
        local = self._committer.name, [written_part.part for written_part in written]
        gathered = dict(self._group.all_gather(local, tuple[str, list[Part]]))
        parts = sorted(itertools.chain.from_iterable(gathered.values()), key=lambda part: part.rank)
        # Rank 0 writes the index and commits, even if it has no part.
        rank_zero, *other_ranks = gathered
        writers = [rank_zero] + [name for name in other_ranks if gathered[name]]

        header = parts[0]
        generation, number = header.snapshot
        pending = PendingCheckpoint(
            checkpoint=checkpoint_id(self._context.run, generation, number, saver),
            step=header.step,
            generation=generation,
            writers=writers,
            shares=self._divide(parts, written),
            has_parts=True,
            is_verified=saver is None,
            is_final=saver is None and header.is_result,
            workers=len(parts),
            evaluation=evaluation,
            after_failure=after_failure,
            ends_training=header.is_result,
            requires=[directory for directory in header.final_checkpoints if directory],
        )
        if (losses := loss_history_of(parts)) is not None:
            pending.steps_before_spikes = [spike.good_step for spike in losses.spikes]
            if losses.last_normal is not None and not header.is_result:
                pending.normal_loss_step = losses.last_normal.step

        self._started_at = time.monotonic()
        is_still_stalled = self._has_stalled and self.is_writing()
        if not is_still_stalled:
            self._committer.progress_at = self._started_at
        self._queue[pending] = header.snapshot
        self._newest = pending
        self._committer.start(pending)

    def _divide(self, parts: Sequence[Part], written: Sequence[WrittenPart]) -> list[Share]:
        """Return this rank's files.

        The chunks hold the parts in rank order, and the index holds their headers.
        """
        chunk_bytes = self._committer.writer.chunk_bytes
        sizes = {part.size for part in parts}
        counts = {size: chunk_count(size, chunk_bytes(size)) for size in sizes}
        first_numbers = [0, *itertools.accumulate(counts[part.size] for part in parts)]

        shares = []
        for written_part in written:
            part = written_part.part
            data = written_part.data.data[: part.size]
            size = chunk_bytes(len(data))
            chunks = [data[start : start + size] for start in range(0, len(data), size)]
            files = dict(enumerate(chunks, start=first_numbers[part.rank]))
            shares.append(Share(files, written_part.is_finite))
        if self._group.rank == 0:
            index = memoryview(msgpack_codec.encode(parts))
            shares.append(Share({INDEX_NUMBER: index}, is_finite=lambda: True))
        return shares

    def create_record(self) -> CheckpointRecord:
        """Return an empty record for the steps that follow the checkpoint that was started last."""
        pending = self._newest
        assert pending is not None

        def wait_for_commit() -> bool:
            self._committer.wait_for(lambda: pending.has_ended, None)
            return pending.is_committed

        path = storage_path(self._context.checkpoint_dir) / self._context.job / pending.directory
        return CheckpointRecord(self._group, path, wait_for_commit)

    def drop_superseded(self) -> None:
        """Cancel the queued checkpoints that a new snapshot replaces, to bound their memory."""
        queue = list(self._queue)
        replaceable = [pending for pending in queue[1:] if pending not in self._final]
        remaining = self._committer.cancel_superseded(queue[:1] + replaceable)
        for pending in set(replaceable) - set(remaining):
            del self._queue[pending]

    def cancel(self) -> None:
        """Cancel the checkpoints that are neither final nor being committed.

        All ranks must call this method.
        """
        cancellable = [pending for pending in self._queue if pending not in self._final]
        for pending in reversed(cancellable):
            del self._queue[pending]
            self._committer.cancel(pending)

    def is_written_within(self, seconds: float | None) -> bool:
        """Wait for the pending files, and return whether all ranks have written them in time.

        With ``None``, the wait lasts until the storage has made no progress for a long time.
        """

        def is_written() -> bool:
            for pending in self._queue:
                last_stage = Stage.REPORTED if pending.is_verified else Stage.STORED
                if pending.is_before(last_stage):
                    return False
            return True

        if seconds is not None:
            self._committer.wait_for(is_written, seconds)
        else:
            while not is_written():
                remaining = self._committer.seconds_until_outage()
                if remaining <= 0:
                    break
                self._committer.wait_for(is_written, remaining)
        return self._group.is_true_on_all(is_written())

    def is_writing(self) -> bool:
        """Return whether this rank writes the oldest pending checkpoint or commits an older one."""
        if self._concluded is not None and self._concluded.is_before(Stage.ENDED):
            return True
        oldest = self._oldest
        return oldest is not None and oldest.is_before(Stage.REPORTED)

    def warn_if_slow(self) -> None:
        """Warn once if a checkpoint has outlasted the grace period.

        Call this only while a rank :meth:`is_writing`.
        """
        oldest = self._oldest
        if oldest is None or self._has_exceeded_grace:
            return
        grace = self._context.grace
        if time.monotonic() - oldest.start_time > grace:
            self._has_exceeded_grace = True
            self._group.report(
                f"warning: the checkpoint of step {oldest.step} is taking longer than --grace "
                f"({grace:g} s), so a stop or preemption could not save; check the storage, or "
                "raise --grace and your scheduler's grace period"
            )

    def conclude_oldest(self) -> None:
        """Remove the oldest checkpoint from the queue, once no rank :meth:`is_writing`.

        A commit does not wait for this call, but rank 0 learns from it that a missing report will
        never arrive.
        """
        previous = self._concluded
        pending = next(iter(self._queue))
        del self._queue[pending]
        self._concluded = pending
        self._started_at = time.monotonic()
        self._committer.progress_at = self._started_at
        self._has_stalled = False

        # Only rank 0 knows whether a commit has failed. The service would keep the files until
        # another one succeeds.
        is_uncommitted = previous is not None and previous.has_ended_uncommitted
        is_abandoned = self._group.rank == 0 and is_uncommitted
        has_failed, discards_previous = self._group.maximum(
            [pending.error is not None, is_abandoned]
        )
        if previous is not None and discards_previous:
            self._committer.discard(previous)
        if not has_failed:
            pending.is_final = pending in self._final
            self._committer.expect_no_more_reports(pending)
            return

        error = self._group.first(pending.error, str)
        if not pending.is_committed:  # A retry may have succeeded.
            self._committer.record_error(pending, error)
        if pending not in self._final:
            self._committer.cancel(pending)

    def wait(self, policy: Wait) -> bool:
        """Wait until all checkpoints have ended, and return False if that takes too long."""
        while self._newest is not None:
            progress = self._reduce_progress(policy)
            if progress.is_writing:
                self.warn_if_slow()
                keeps_waiting = schedule.keeps_waiting(
                    policy, age=progress.age, idle=progress.idle, has_stalled=self._has_stalled
                )
                if not keeps_waiting:
                    self._abandon_wait(policy)
                    return False
            elif self._queue:
                self.conclude_oldest()
            else:
                break
            self._committer.wait_for(lambda: not self.is_writing(), _POLL_INTERVAL)
        self._has_stalled = False
        return True

    def _reduce_progress(self, policy: Wait) -> _WriteProgress:
        now = time.monotonic()
        idle = now - self._committer.progress_at
        if policy is Wait.THROUGH_OUTAGE:
            idle -= self._committer.upload_allowance()

        # The negation lets the same all-reduce compute the minimum of the idle times.
        local = [self.is_writing(), now - self._started_at, -idle]
        is_writing, age, negated_idle = self._group.maximum(local)
        return _WriteProgress(bool(is_writing), age, -negated_idle)

    def _abandon_wait(self, policy: Wait) -> None:
        if policy is not Wait.BRIEFLY:
            self._has_stalled = True
        directory = self._context.checkpoint_dir
        self._warn(f"checkpoints are delayed, because {directory} is slow or unresponsive")

    def finish(self) -> bool:
        """Wait for all checkpoints, and return whether the latest one was committed."""
        if self._newest is None:
            return False
        self._committer.mark_verified(self._newest)
        self.wait(Wait.THROUGH_OUTAGE)
        return self._group.is_true_on_any(self._newest.is_committed)

    def finish_result(self) -> bool:
        """Wait for the latest checkpoint, which is the job's result unless training continues.

        If the checkpoint stalls or fails, the ranks return to the script and keep trying in the
        background. Returns False in that case.
        """
        result = next(reversed(self._queue))
        self._result = result
        self._final[result] = self._queue[result]
        self.wait(Wait.UNTIL_STALLED)
        if self._group.is_true_on_any(result.is_committed) or self._is_unshared(result):
            del self._final[result]
            if result not in self._queue:
                self._committer.cancel(result)
            self.continue_training()
            return True
        self._warn(
            "the checkpoint at the end of the loop is not saved yet, so saving continues in the "
            "background"
        )
        self._report_result(result.error)
        return False

    def _is_unshared(self, result: PendingCheckpoint) -> bool:
        """Return whether only an unshared directory prevents the commit, so retries are futile."""
        spans_nodes = self._group.size > int(os.environ["LOCAL_WORLD_SIZE"])
        has_saved_before = self._committer.parent is not None or self._announced is not None
        is_stored = result.stage >= Stage.REPORTED
        if not self._group.is_true_on_all(spans_nodes and is_stored and not has_saved_before):
            return False
        is_unshared = False
        with suppress(TimeoutError):
            is_unshared = self._committer.check_unshared().result(schedule.STALL_TIMEOUT)
        return self._group.is_true_on_any(is_unshared)

    def continue_training(self) -> None:
        """Stop treating the checkpoint at the end of the previous loop as the job's result.

        This is not collective.
        """
        if self._result is not None:
            self._result = None
            self._report_result()

    def wait_before_exit(self, exit_code: int) -> None:
        """Give the commits and retries a bounded time to finish after the script has ended.

        This is not collective.
        """
        committer = self._committer

        def has_ended() -> bool:
            awaited = (self._concluded, self._result)
            return all(pending.has_ended for pending in awaited if pending is not None)

        committer.progress_at = time.monotonic()
        if exit_code == 0 and self._result is not None and not has_ended():
            timeout = committer.seconds_until_outage()
            self._group.report(
                f"waiting for the final checkpoint, for up to {timeout:.0f} s without progress"
            )
        while not committer.wait_for(has_ended, _FAILED_EXIT_TIMEOUT):
            if exit_code != 0 or committer.seconds_until_outage() <= 0:
                return

    def _warn(self, warning: str) -> None:
        if warning not in self._warnings:
            self._warnings.add(warning)
            self._group.report(f"warning: {warning}")

    def _announce(self, event: CheckpointCommitted | CheckpointFailed) -> None:
        """Publish an outcome on rank 0, which gets all ranks' errors in :meth:`conclude_oldest`."""
        if self._group.rank != 0:
            return
        cause = None
        if isinstance(event, CheckpointFailed):
            cause = event.reason
            self._group.report(
                f"warning: failed to write the checkpoint of step {event.step}: {cause}"
            )
        else:
            self._warnings.clear()
        with suppress(OSError):  # A lost agent does not change the outcome.
            agent_channel.send(self._agent, agent_channel.CheckpointEnded(event))
            if self._result is not None:
                self._report_result(cause)

    def _report_result(self, cause: str | None = None) -> None:
        """Report to the agent of rank 0 whether an unsaved result keeps the job from completing."""
        if self._group.rank != 0:
            return
        with self._result_lock:
            result = self._result
            error = None
            if result is not None and not result.is_committed:
                if not cause:
                    cause = "the storage is unresponsive"
                error = (
                    f"the final checkpoint (step {result.step}) was not saved to "
                    f"{self._context.checkpoint_dir}: {cause}"
                )
            agent_channel.send(self._agent, agent_channel.ResultChanged(error))
