"""Writes the in-memory snapshots of restart mode to storage.

Each rank writes the chunk files of its part in the background, directly from its snapshot, and rank 0 then writes the
manifest. Saving works even if the message broker is unavailable. While the script trains, its thread never accesses the
storage. See "Storage outages" in docs/design/state.md.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress

import xxhash

from reknit.checkpoint.commit import FileNotVisible, commit
from reknit.checkpoint.deadline import RETRY_PAUSE, in_background, list_within
from reknit.checkpoint.delete import remove_directory, remove_leftover_files
from reknit.checkpoint.latest import candidates, read_latest_on_all_ranks
from reknit.checkpoint.local_cache import list_checkpoints, mark_uploaded
from reknit.checkpoint.manifest import (
    INDEX_NUMBER,
    MANIFEST,
    Listed,
    Manifest,
    directory_name,
    draft_manifest,
    parse_directory,
    rank_checkpoint_id,
    run_of,
)
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.policy import metric_of
from reknit.checkpoint.run_record import RunRecords
from reknit.checkpoint.storage import StoragePath, exists, is_address
from reknit.checkpoint.tensor_layout import Layout
from reknit.config.child_process_env import RunContext
from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointWritten
from reknit.runtime import log, msgpack_codec
from reknit.runtime.errors import CheckpointError, ReknitError, StoreUnreachable
from reknit.worker.process import agent_channel
from reknit.worker.state import schedule
from reknit.worker.state.description import Description
from reknit.worker.state.group import Group
from reknit.worker.state.restore_order import Position
from reknit.worker.state.saved import SavedState, Source
from reknit.worker.state.schedule import Wait
from reknit.worker.state.snapshots.buffers import Snapshot
from reknit.worker.state.snapshots.contents import WrittenPart
from reknit.worker.state.snapshots.parts import Part, SnapshotId

from .chunk_plan import ChunkPlan
from .layout import build_layout
from .pending import Outcome, PendingCheckpoint, Share
from .source import CheckpointSource, encode_parts
from .writer import CHUNK_BYTES, MAX_THREADS, Writer

_POLL_INTERVAL = 0.25  # Seconds between the collectives in which waiting ranks compare their progress.
_FAILED_EXIT_TIMEOUT = 1.0  # Seconds by which a commit may delay the exit of a script that has failed.
_log = log.get("checkpoint")


class Checkpoints:
    """The checkpoints of one run. The methods that find, start or finish a checkpoint are collective.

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
        self.event_log = event_log
        """The event log on whose behalf rank 0 commits. See :func:`commit`."""
        self._group, self._agent, self._context = group, agent, context
        self._announced = announced
        # A run that has two event logs can give two checkpoints the same ID, so the files must have different names.
        suffix = f"-{xxhash.xxh32_hexdigest(event_log.encode())[:4]}" if event_log else ""
        upload_limit = context.upload_limit * 2**20 / int(os.environ["LOCAL_WORLD_SIZE"])
        # The seconds between two uploads, which do not count toward an outage.
        self._upload_pause = CHUNK_BYTES / upload_limit if upload_limit else 0.0
        self._writer = Writer(
            f"rank{group.rank}{suffix}",
            job=context.job,
            checkpoint_dir=context.checkpoint_dir,
            post=self._record,
            finite=self._is_finite,
            keep=context.checkpoint_keep,
            upload_limit=upload_limit,
            on_progress=self._record_piece,
            threads=MAX_THREADS * local_ranks,
        )
        self.cpu_seconds = 0.0
        """The CPU time that this rank spent on the files of the latest checkpoint."""
        self._changed = threading.Condition()  # Notified when a file or a task is complete.
        self._queue: list[PendingCheckpoint] = []  # Those that await their commit, oldest first, on all ranks.
        self._newest: PendingCheckpoint | None = None
        self._result: PendingCheckpoint | None = None  # The checkpoint after a loop, until the script trains again.
        self._tasks: list[Future[None]] = []  # The commits and retries.
        self._started_at = time.monotonic()  # When the latest checkpoint or commit was started.
        self._progress_at = time.monotonic()
        self._has_stalled = False
        self._has_exceeded_grace = False
        self._is_unshared = False
        self._warnings: set[str] = set()  # Those since the latest commit.
        self._parent = ""
        self._listed: Manifest | None = None

    @property
    def has_pending(self) -> bool:
        """Whether a checkpoint has been started, but its commit has not. The value is the same on all ranks."""
        return bool(self._queue)

    @property
    def snapshots_in_use(self) -> set[SnapshotId]:
        """The snapshots from whose memory this rank may still be writing files."""
        return {pending.parts[0].snapshot for pending in self._queue if pending.needs_memory}

    def _latest(self, listed: Sequence[Listed]) -> Manifest | None:
        """Return the manifest of the latest checkpoint that this run may resume from, and make it the parent."""
        context = self._context
        usable = candidates(listed, run=context.run, resume=context.resume, after=context.resume_run)
        manifest = next((item.manifest for item in usable if not item.problem), None)
        self._parent = manifest.checkpoint if manifest is not None else ""
        return manifest

    def latest_step_and_age(self) -> tuple[int, float]:
        """Return the step of the checkpoint that :meth:`latest_position` found, and the seconds since its commit.

        Without a checkpoint, the step is 0 and the age is infinite.
        """
        latest = self._listed
        ours = (latest.step, max(0.0, time.time() - latest.created)) if latest is not None else (0, math.inf)
        step, age = self._group.maximum(ours if self._group.rank == 0 else (0, 0.0))
        return int(step), age

    def latest_position(self) -> Position | None:
        """Return the position of this run's latest checkpoint. If the storage is unavailable, the event log decides."""
        context = self._context
        position = None
        if self._group.rank == 0:
            try:
                self._listed = self._latest(list_within(context.checkpoint_dir, context.job))
            except StoreUnreachable as error:
                self._warn(f"the checkpoints are unavailable: {error}")
                position = self._announced
            if self._listed is not None and self._listed.run == context.run:
                position = self._listed.generation, self._listed.step
        agreed: Position | None = self._group.all_gather(position, Position | None)[0]
        return agreed

    def open_latest(self, read: Callable[[Source], SavedState]) -> tuple[Manifest, SavedState] | None:
        """Return the latest checkpoint that all ranks can read, or ``None`` if there is no checkpoint at all.

        Args:
            read: Reads this rank's state from a checkpoint, and raises ``CheckpointError`` if it is damaged.

        Raises:
            CheckpointError: If all checkpoints are damaged, or only some ranks find one.
        """
        context = self._context

        def read_checkpoint(path: StoragePath) -> tuple[Manifest, SavedState]:
            source = CheckpointSource(path)
            try:
                return source.manifest, read(source)
            except CheckpointError as error:
                raise CheckpointError(f"{path.name}: {error}") from error

        found, skipped = read_latest_on_all_ranks(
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
        self._parent = found[0].checkpoint if found is not None else ""
        return found

    def start(
        self,
        written: Sequence[WrittenPart],
        *,
        saver: int | None = None,
        after_failure: bool = False,
        evaluation: Mapping[str, float] | None = None,
    ) -> None:
        """Start to write a snapshot as a checkpoint in the background. Each part must be passed by exactly one rank.

        Args:
            written: The parts that this rank writes. They must not change while they are in :attr:`snapshots_in_use`.
            saver: See :func:`rank_checkpoint_id`.
            after_failure: Whether the job is failing, so that the checkpoint must not displace older ones.
            evaluation: The value of the metric of ``--keep-best`` for this state, by name.
        """
        gathered = self._group.all_gather([one.part for one in written], list[Part])
        parts = sorted(itertools.chain.from_iterable(gathered), key=lambda part: part.rank)
        # The index describes the state of rank 0, and needs only the shards of the other ranks.
        indexed = [one for one in written if one.part.rank == 0 or any(t.sharded_like for t in one.description.tensors)]
        descriptions = self._group.gather({one.part.rank: one.encoded_description for one in indexed})
        plan = ChunkPlan(parts, CHUNK_BYTES)
        generation, number = parts[0].snapshot
        checkpoint = rank_checkpoint_id(self._context.run, generation, number, saver)
        count = sum(len(plan.places(one.part.rank)) for one in written) + (self._group.rank == 0)
        pending = PendingCheckpoint(checkpoint, parts, after_failure, evaluation, count)
        self._started_at = time.monotonic()
        is_still_stalled = self._has_stalled and self.is_writing()
        if not is_still_stalled:
            self._progress_at = self._started_at
        self._queue.append(pending)
        self._newest = pending
        empty = Snapshot(
            parts[0].step, 0, generation, Layout(total=plan.total), memoryview(b""), chunk_starts=plan.starts
        )
        for one in written:
            places = plan.places(one.part.rank)
            snapshot = dataclasses.replace(empty, memory=one.data.data, chunk_places=places)
            pending.shares.append(Share(snapshot, list(places), one.has_finite_parameters))
            self._writer.write(snapshot, checkpoint, list(places))
        if self._group.rank == 0:
            in_background(lambda: self._write_index(empty, pending, descriptions, plan))

    def drop_superseded(self) -> None:
        """Cancel the queued checkpoints that a new snapshot replaces, so that an outage takes bounded memory."""
        goal = self._context.keep_best
        values = [(pending.evaluation or {}).get(metric_of(goal)) for pending in self._queue]
        for position in reversed(schedule.superseded(values, goal)):
            self._release(self._queue.pop(position))

    def cancel(self) -> None:
        """Give up all checkpoints whose commit has not started. All ranks must call this method."""
        while self._queue:
            self._release(self._queue.pop())

    def is_written_within(self, seconds: float | None) -> bool:
        """Wait for the files of the pending checkpoints, and return whether all ranks have finished them in time.

        Nothing is committed. With ``None``, the wait lasts until the storage has made no progress for a long time.
        """
        started_at = time.monotonic()

        def is_written() -> bool:
            return all(pending.is_stored or pending.error is not None for pending in self._queue)

        def remaining() -> float:
            outage_deadline = self._progress_at + self._upload_pause + schedule.OUTAGE_TIMEOUT
            deadline = outage_deadline if seconds is None else started_at + seconds
            return deadline - time.monotonic()

        with self._changed:
            while not is_written() and remaining() > 0:
                self._changed.wait(remaining())
        return self._group.is_true_on_all(is_written())

    def is_writing(self) -> bool:
        """Return whether this rank is still writing the oldest pending checkpoint, or committing an earlier one."""
        return self._has_tasks() or any(not oldest.is_stored and oldest.error is None for oldest in self._queue[:1])

    def warn_if_slow(self) -> None:
        """Warn once if a checkpoint has outlasted the grace period. Call this only while a rank :meth:`is_writing`."""
        oldest = self._queue[0] if self._queue else None
        grace = self._context.grace
        if oldest is not None and not self._has_exceeded_grace and time.monotonic() - oldest.start_time > grace:
            self._has_exceeded_grace = True
            self._group.report(
                f"warning: the checkpoint of step {oldest.step} is taking longer than --grace ({grace:g} s), so a stop "
                "or preemption could not save; check the storage, or raise --grace and your scheduler's grace period"
            )

    def commit_oldest(self) -> None:
        """Commit the oldest pending checkpoint in the background, once no rank :meth:`is_writing`.

        A failure is reported, and training continues.
        """
        pending = self._queue.pop(0)
        self.cpu_seconds = pending.cpu_seconds
        self._started_at = time.monotonic()
        self._progress_at = self._started_at
        self._has_stalled = False
        outcomes = self._group.gather(pending.outcome())
        if pending is not self._result:
            self._release(pending)
        self._start_task(lambda: self._conclude(pending, outcomes))

    def wait(self, wait: Wait) -> bool:
        """Wait until all checkpoints have been committed or have failed, and return False if that takes too long."""
        pause = self._upload_pause if wait is Wait.THROUGH_OUTAGE else 0.0
        while self._newest is not None:
            now = time.monotonic()
            ours = self.is_writing(), now - self._started_at, self._progress_at + pause - now
            is_writing, age, negated_idle = self._group.maximum(ours)
            if is_writing:
                self.warn_if_slow()
            if not is_writing and not self._queue:
                break
            if not is_writing:
                self.commit_oldest()
            elif not schedule.keeps_waiting(wait, age=age, idle=-negated_idle, has_stalled=self._has_stalled):
                self._has_stalled |= wait is not Wait.BRIEFLY
                self._warn(f"checkpoints are delayed, because {self._context.checkpoint_dir} is slow or unresponsive")
                return False
            with self._changed:
                self._changed.wait_for(lambda: not self.is_writing(), _POLL_INTERVAL)
        self._has_stalled = False
        return True

    def finish(self) -> bool:
        """Wait for all checkpoints, and return whether the latest one was committed."""
        self.wait(Wait.THROUGH_OUTAGE)
        return self._newest is not None and bool(self._group.maximum([self._newest.is_committed])[0])

    def finish_result(self) -> bool:
        """Wait for the latest checkpoint, which is the job's result unless :meth:`continue_training` follows.

        If the checkpoint stalls or fails, the ranks return to the script and keep trying in the background. They do so
        without collectives, because the script may destroy its process groups. Returns False in that case.
        """
        result = self._queue[-1]
        self._result = result
        self.wait(Wait.UNTIL_STALLED)
        # The launcher has warned that nodes without a shared directory cannot save, and no retry would change that.
        if self._group.maximum([result.is_committed or self._is_unshared])[0]:
            self.continue_training()
            return True
        unfinished = self._queue or [result]
        expected = {one: self._group.gather(one.expected_outcome(self._writer.describe)) for one in unfinished}
        self._warn("the checkpoint at the end of the loop is not saved yet, so saving continues in the background")
        self._report_unsaved(result, result.error or "the storage is unresponsive")
        earlier = list(self._tasks)
        self._start_task(lambda: self._save_result(result, expected, earlier))
        return False

    def continue_training(self) -> None:
        """Stop treating the checkpoint at the end of the previous loop as the job's result. This is not collective."""
        with self._changed:
            result = self._result
            if result is None:
                return
            self._report_unsaved(result, None)
            self._result = None
            if result not in self._queue:
                self._release(result)
            self._changed.notify_all()

    def wait_before_exit(self, exit_code: int) -> None:
        """Give the commits and retries a bounded time to finish after the script has ended. This is not collective."""
        timeout = self._upload_pause + schedule.OUTAGE_TIMEOUT
        if exit_code == 0 and self._result is not None and self._has_tasks():
            self._group.report(f"waiting for the final checkpoint, for up to {timeout:g} s without progress")
        with self._changed:
            self._progress_at = time.monotonic()
            while not self._changed.wait_for(lambda: not self._has_tasks(), _FAILED_EXIT_TIMEOUT):
                if exit_code != 0 or time.monotonic() - self._progress_at >= timeout:
                    return

    def _has_tasks(self) -> bool:
        return not all(task.done() for task in self._tasks)

    def _start_task(self, work: Callable[[], None]) -> None:
        task = in_background(work)
        self._tasks = [*(earlier for earlier in self._tasks if not earlier.done()), task]
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: Future[None]) -> None:
        if (error := task.exception()) is not None:
            _log.error("failed to save a checkpoint", exc_info=error)
        with self._changed:
            self._changed.notify_all()

    def _unfinished(self) -> set[PendingCheckpoint]:
        return {pending for pending in (*self._queue, self._result) if pending is not None}

    def _record(self, report: CheckpointWritten | CheckpointFailed) -> None:
        with self._changed:
            for pending in self._unfinished():
                if pending.checkpoint == report.checkpoint:
                    pending.record(report)
            if isinstance(report, CheckpointWritten) and not report.waits:
                self._progress_at = time.monotonic()
            self._changed.notify_all()

    def _record_piece(self, checkpoint: str, piece: str) -> None:
        for pending in self._unfinished():
            if pending.checkpoint == checkpoint:
                self._record_progress(pending, f"wrote {piece}")

    def _record_progress(self, pending: PendingCheckpoint, operation: str) -> None:
        """Count an operation only once, so that retries which keep failing cannot extend a wait forever."""
        if operation not in pending.operations:
            pending.operations.add(operation)
            self._progress_at = time.monotonic()

    def _is_finite(self, snapshot: Snapshot) -> bool:
        shares = [share for pending in self._unfinished() for share in pending.shares]
        return all(share.is_finite() for share in shares if share.snapshot is snapshot)

    def _release(self, pending: PendingCheckpoint) -> None:
        """Stop writing a checkpoint, so that the memory of its snapshot can be reused or freed."""
        self._writer.cancel(pending.checkpoint)
        pending.shares = []

    def _warn(self, warning: str) -> None:
        if warning not in self._warnings:
            self._warnings.add(warning)
            self._group.report(f"warning: {warning}")

    def _report_unsaved(self, result: PendingCheckpoint, cause: str | None) -> None:
        """Tell the agent of rank 0 why the job must not complete yet, or with ``None``, that it may."""
        where = self._context.checkpoint_dir
        error = cause and f"the final checkpoint (step {result.step}) was not saved to {where}: {cause}"
        with self._changed:
            if self._group.rank == 0 and self._result is result:
                agent_channel.send(self._agent, agent_channel.ResultChanged(error))

    def _save_result(
        self,
        result: PendingCheckpoint,
        expected: Mapping[PendingCheckpoint, Sequence[bytes]],
        earlier: Sequence[Future[None]],
    ) -> None:
        """Repeat this rank's failed writes. Rank 0 also commits as soon as it finds the expected files of all ranks."""
        while not (result.is_committed if self._group.rank == 0 else result.is_stored):
            with self._changed:
                if self._changed.wait_for(lambda: self._result is not result, RETRY_PAUSE):
                    return
                if result.error is not None:
                    self._report_unsaved(result, result.error)
                    self._write_again(result)
            is_our_turn = result.is_stored and all(task.done() for task in earlier)
            if self._group.rank == 0 and is_our_turn:
                try:
                    self._commit_expected(result, expected)
                except (OSError, ReknitError) as error:
                    self._report_unsaved(result, str(error))
        self._report_unsaved(result, None)

    def _write_again(self, pending: PendingCheckpoint) -> None:
        pending.error = None
        pending.written = {chunk: pending.written[chunk] for chunk in pending.stored}
        self._writer.allow_retry(pending.checkpoint)
        for share in pending.shares:
            missing = [chunk for chunk in share.chunks if chunk not in pending.stored]
            self._writer.write(share.snapshot, pending.checkpoint, missing)

    def _commit_expected(
        self, result: PendingCheckpoint, expected: Mapping[PendingCheckpoint, Sequence[bytes]]
    ) -> None:
        """Commit the result and the checkpoints before it. A file has its final name only once it is durable."""
        job = storage_path(self._context.checkpoint_dir) / self._context.job
        needed = {file.file for outcome in _decode(expected[result]) for file in outcome.files}
        present = needed & {path.name for path in (job / directory_name(result.step, result.checkpoint)).iterdir()}
        for name in present:
            self._record_progress(result, f"found {name}")
        if missing := needed - present:
            raise CheckpointError(f"{min(missing)} has not been written")
        for pending, gathered in expected.items():
            # Rank 0 may have built the index only after the ranks exchanged their expectations.
            outcomes = [pending.outcome(), *_decode(gathered)[1:]]
            if pending is result:
                self._commit(pending, outcomes)
            elif pending.is_stored:  # Each rank writes in order, so this checkpoint is now complete or has failed.
                with suppress(CheckpointError):
                    self._commit(pending, outcomes)

    def _write_index(
        self, empty: Snapshot, pending: PendingCheckpoint, gathered: Sequence[bytes], plan: ChunkPlan
    ) -> None:
        checkpoint = pending.checkpoint
        try:
            encoded: dict[int, bytes] = {}
            for data in gathered:
                encoded |= msgpack_codec.decode(data, dict[int, bytes])
            descriptions: list[Description] = [
                msgpack_codec.decode(encoded[rank], Description) for rank in sorted(encoded)
            ]
            layout = build_layout(descriptions, plan.segment_starts, plan.total)
            index = dataclasses.replace(empty, layout=layout)
            with self._changed:
                pending.shares.append(Share(index, [INDEX_NUMBER], lambda: True))
                self._writer.write(index, checkpoint, [INDEX_NUMBER])
        except Exception as error:  # noqa: BLE001 - The training thread would otherwise wait for the index forever.
            self._record(CheckpointFailed(checkpoint=checkpoint, reason=f"failed to build the index: {error!r}"))

    def _conclude(self, pending: PendingCheckpoint, gathered: Sequence[bytes]) -> None:
        """Commit a checkpoint on rank 0, given the files and errors of all ranks."""
        if os.environ["LOCAL_RANK"] == "0":  # On each node, in case the directory is not shared.
            with suppress(OSError, ReknitError):
                self._remove_uncommitted(pending.step)
        if self._group.rank != 0:
            return
        outcomes = _decode(gathered)
        error = next((outcome.error for outcome in outcomes if outcome.error is not None), None)
        self._is_unshared = False
        if error is None:
            try:
                self._commit(pending, outcomes)
            except ReknitError as failure:
                error = f"{failure}; {failure.hint}" if failure.hint else str(failure)
                spans_nodes = self._group.size > int(os.environ["LOCAL_WORLD_SIZE"])
                has_saved_before = bool(self._parent) or self._announced is not None
                self._is_unshared = isinstance(failure, FileNotVisible) and spans_nodes and not has_saved_before
            except OSError as failure:
                error = str(failure)
        if error is not None:
            self._group.report(f"warning: failed to write the checkpoint of step {pending.step}: {error}")
            # The checkpoint service deletes the files of a failed checkpoint, but the retries of a result need them.
            name = f"{pending.checkpoint}try" if pending is self._result else pending.checkpoint
            failed = CheckpointFailed(checkpoint=name, reason=error, step=pending.step)
            agent_channel.send(self._agent, agent_channel.CheckpointEnded(failed))

    def _commit(self, pending: PendingCheckpoint, outcomes: Sequence[Outcome]) -> None:
        if pending.is_committed:
            return
        context = self._context
        start_time = time.monotonic()
        root = storage_path(context.checkpoint_dir)
        if context.resume and not self._parent:
            # The ranks resumed from memory during a store outage. Retention needs the link to the resumed run.
            self._latest(list_checkpoints(context.checkpoint_dir, context.job))
        draft = draft_manifest(
            [file for outcome in outcomes for file in outcome.files],
            checkpoint=pending.checkpoint,
            job=context.job,
            run=context.run,
            step=pending.step,
            generation=pending.parts[0].snapshot[0],
            parent=self._parent,
            workers=len(pending.parts),
            finite=all(outcome.finite for outcome in outcomes),
            parts=encode_parts(pending.parts, CHUNK_BYTES),
            after_failure=pending.after_failure,
            measured=pending.evaluation,
        )
        manifest = commit(root, draft, self.event_log, lambda name: self._record_progress(pending, f"checked {name}"))
        _withdraw_if_incomplete(root / context.job / manifest.directory, manifest)
        if is_address(context.checkpoint_dir):
            with suppress(OSError):  # The store has the checkpoint, whatever is wrong with the local copy.
                mark_uploaded(context.checkpoint_dir, manifest)
        self._parent = manifest.checkpoint
        committed = CheckpointCommitted(
            checkpoint=manifest.checkpoint,
            step=manifest.step,
            path=str(root / context.job / manifest.directory),
            bytes=manifest.bytes,
            seconds=max(outcome.seconds for outcome in outcomes) + time.monotonic() - start_time,
            parent=manifest.parent,
            finite=manifest.finite,
        )
        agent_channel.send(self._agent, agent_channel.CheckpointEnded(committed))
        pending.is_committed = True
        self._warnings.clear()

    def _remove_uncommitted(self, before_step: int) -> None:
        """Remove the leftover files of this run's failed or interrupted checkpoints."""
        root, job, run = storage_path(self._context.checkpoint_dir), self._context.job, self._context.run
        for path in (root / job).iterdir():
            step, checkpoint = parse_directory(path.name) or (0, "")
            if run_of(checkpoint) == run and step < before_step and not exists(path / MANIFEST):
                RunRecords(root, job).held_term(run, self.event_log)
                remove_leftover_files(path, frozenset())
                (path / MANIFEST).unlink(missing_ok=True)  # See `_withdraw_if_incomplete`.
                remove_directory(path)


def _withdraw_if_incomplete(path: StoragePath, manifest: Manifest) -> None:
    """Undo a commit during which the savers have removed the files of the ranks, or the other way around.

    If they remove files only after this check, they remove the manifest too.
    """
    unlisted = {stored.file for stored in manifest.files}
    with suppress(FileNotFoundError):
        unlisted -= {file.name for file in path.iterdir()}
    if not all(exists(path / name) for name in unlisted):  # A listing may omit recent files.
        (path / MANIFEST).unlink(missing_ok=True)
        raise CheckpointError("the checkpoint of a later step has replaced it")


def _decode(gathered: Sequence[bytes]) -> list[Outcome]:
    return [msgpack_codec.decode(data, Outcome) for data in gathered]
