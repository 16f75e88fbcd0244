"""Writes and commits checkpoints, for the workers and the savers of both modes.

Each writer stores its files and then a report. The first writer waits for all reports, and writes
the manifest. This needs neither the broker nor a collective. See docs/design/checkpoints.md.
"""

from __future__ import annotations

import collections
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial

import msgspec

from reknit._utils import log
from reknit._utils.errors import CheckpointError, ReknitError
from reknit._utils.formatting import format_names
from reknit.checkpoint.commit import Superseded, commit
from reknit.checkpoint.deadline import RETRY_PAUSE, in_background
from reknit.checkpoint.delete import has_manifest
from reknit.checkpoint.latest import RunSelection, candidates
from reknit.checkpoint.local_cache import commit_locally, list_checkpoints, mark_uploaded
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.naming import is_saver_checkpoint
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.policy import metric_of
from reknit.checkpoint.reports import (
    Report,
    list_reports,
    read_report,
    write_report,
)
from reknit.checkpoint.run_record import RunRecords
from reknit.checkpoint.storage import StoragePath, exists
from reknit.config.child_process_env import RunContext
from reknit.events import CheckpointCommitted, CheckpointFailed
from reknit.worker.state import schedule

from .directory import measure_progress, remove_share, withdraw_if_incomplete
from .pending import PendingCheckpoint, Stage
from .watchdog import BlockedOperationWatchdog
from .writer import MAX_OBJECT_BYTES, MAX_THREADS, Writer, map_concurrently

_MIN_POLL_INTERVAL = 0.01
_MAX_POLL_INTERVAL = 1.0
_POLL_BACKOFF = 1.3
# Seconds that an operation gets both before and after a probe of the storage.
_BLOCKED_TIMEOUT = 60.0
# Seconds that an upload may take. The limit is high, because an upload shows no progress until it
# is complete, and all writers may share one link.
_UPLOAD_TIMEOUT = 3600.0
# Seconds between two listings of the other writers' files.
_PROGRESS_INTERVAL = 30.0
# Reports are read concurrently, since hundreds of consecutive requests would take many seconds.
_REPORT_READERS = 16
_MAX_LISTED_WRITERS = 4
_MIB = 2**20
_log = log.get("checkpoint")


class _Cancelled(Exception):
    """The checkpoint has ended while its thread was still working on it."""


def no_event_log() -> str:
    """Return the ID that stands for an unknown event log."""
    return ""


class Committer:
    """Saves this process's share of each checkpoint, in order and in the background.

    Each checkpoint has its own thread, so a cancelled one that hangs in the file system does not
    delay the next.

    That thread moves the checkpoint through the values of :class:`Stage`:

    1. It waits until all earlier checkpoints are reported, and stores this process's files.
    2. It writes its report once the snapshot is verified.
    3. On the first writer, it waits for all reports and earlier checkpoints, and commits.

    Any thread can cancel a checkpoint by ending it. Its own thread then raises ``_Cancelled`` at
    the next wait, stage or piece of a file.

    Args:
        name: This process's name among the writers.
        announce: Receives each commit and each new error of this process, on any thread.
        event_log: Returns the event log on whose behalf this process commits. See :func:`commit`.
        local_writers: The number of processes that share the node's ``--upload-limit``.
        threads: The number of files that are written at the same time.

    Attributes:
        unfinished: The checkpoints that have not ended, oldest first.
        parent: The latest checkpoint that this process has committed or restored.
        resumed_from: The ID of the checkpoint that another process has restored for this run.
        progress_at: When the storage last completed an operation.
    """

    def __init__(
        self,
        name: str,
        context: RunContext,
        *,
        announce: Callable[[CheckpointCommitted | CheckpointFailed], None],
        event_log: Callable[[], str] = no_event_log,
        local_writers: int = 1,
        threads: int = MAX_THREADS,
    ) -> None:
        upload_limit = context.upload_limit * _MIB / local_writers
        self.name = name
        self.unfinished: tuple[PendingCheckpoint, ...] = ()
        self.parent: Manifest | None = None
        self.resumed_from: str | None = None
        self.progress_at = time.monotonic()
        # The seconds for which the rate limit can delay one upload.
        self._throttle_seconds = MAX_OBJECT_BYTES / upload_limit if upload_limit else 0.0
        self.writer = Writer(
            name,
            job=context.job,
            checkpoint_dir=context.checkpoint_dir,
            keep=context.checkpoint_keep,
            upload_limit=upload_limit,
            threads=threads,
        )
        self._context = context
        self._root = storage_path(context.checkpoint_dir)
        self._announce = announce
        self._event_log = event_log
        # Guards changes of `unfinished` and of each checkpoint's stage, and wakes their waiters.
        self._state_changed = threading.Condition()
        self._watchdog = BlockedOperationWatchdog(self.wait_for)
        # The directories in which the progress of other writers counts. There are two, because a
        # slower writer may still work on the checkpoint that precedes the final one.
        self._recent_paths: collections.deque[StoragePath] = collections.deque(maxlen=2)

    def start(self, pending: PendingCheckpoint) -> None:
        """Start to save a checkpoint in the background."""
        pending.start_time = time.monotonic()
        with self._state_changed:
            earlier = self.unfinished
            self.unfinished = (*earlier, pending)
            self._recent_paths.append(self._path(pending))
        in_background(lambda: self._run(pending, earlier))
        # The client of an object store has its own timeouts, and no checkpoint waits for that of a
        # saver.
        if self.writer.uploads is None and not is_saver_checkpoint(pending.checkpoint):
            in_background(lambda: self._fail_if_blocked(pending))

    def start_final(self, pending: PendingCheckpoint) -> None:
        """Start a checkpoint that is retried after errors, and whose commit this process awaits."""
        pending.is_final = True
        pending.awaits_commit = True
        self.start(pending)

    def reset_stall_timer(self) -> None:
        """Count the time without progress from now on."""
        self.progress_at = time.monotonic()

    def record_resume(self, checkpoint: str) -> None:
        """Record the ID of the checkpoint that another process has restored for this run."""
        self.resumed_from = checkpoint

    def record_peer_error(self, pending: PendingCheckpoint, reason: str) -> None:
        """Discard a checkpoint whose failure has already been announced."""
        pending.error = reason
        self.discard(pending)

    def mark_verified(self, pending: PendingCheckpoint) -> None:
        """Allow this process to report its files, because its snapshot is known to be valid."""
        with self._state_changed:
            pending.is_verified = True
            self._state_changed.notify_all()

    def expect_no_more_reports(self, pending: PendingCheckpoint) -> None:
        """Make a checkpoint fail unless its reports exist, because no writer is still working."""
        with self._state_changed:
            pending.expects_reports = False
            self._state_changed.notify_all()

    def cancel(self, pending: PendingCheckpoint) -> None:
        """Cancel a checkpoint, so that its memory can be reused.

        A commit in progress continues, without retries.
        """
        with self._state_changed:
            pending.stop_retrying()
            if pending.stage is not Stage.COMMITTING:
                self._end(pending)

    def cancel_superseded(self, queue: Sequence[PendingCheckpoint]) -> list[PendingCheckpoint]:
        """Cancel the checkpoints that a new snapshot replaces, to bound the memory of an outage.

        Returns:
            The remaining checkpoints.
        """
        goal = self._context.keep_best
        values = [pending.value_of(metric_of(goal)) for pending in queue]
        superseded = [queue[position] for position in schedule.superseded(values, goal)]
        for pending in superseded:
            self.cancel(pending)
        return [pending for pending in queue if pending not in superseded]

    def record_error(self, pending: PendingCheckpoint, reason: str) -> None:
        """Announce a failure, and discard the checkpoint unless it is final."""
        if reason != pending.error:
            self._announce(
                CheckpointFailed(
                    checkpoint=pending.checkpoint,
                    reason=reason,
                    step=pending.step,
                    worker=self.name,
                )
            )
        with self._state_changed:
            pending.error = reason
            if not pending.is_final:
                self.discard(pending)
            self._state_changed.notify_all()

    def discard(self, pending: PendingCheckpoint) -> None:
        """Cancel a checkpoint that can no longer be committed, and remove this process's files."""
        self.cancel(pending)
        if pending.has_ended:
            in_background(lambda: remove_share(self._path(pending), self.name, pending))

    def check_unshared(self) -> Future[bool]:
        """Start to check whether this node does not share the run's checkpoint directory.

        In that case, its launcher has already printed a warning.
        """
        context = self._context
        records = RunRecords(self._root, context.job)

        def lacks_mark() -> bool:
            try:
                return not records.is_marked(context.run, has_term=context.term is not None)
            except (OSError, ReknitError):
                return False

        return in_background(lacks_mark)

    def upload_allowance(self) -> float:
        """Return the seconds without progress that slow or throttled uploads can explain."""
        has_failed = any(pending.error is not None for pending in self.unfinished)
        if self.writer.uploads is None or has_failed:
            return self._throttle_seconds
        # The allowance is added to `OUTAGE_TIMEOUT`, so an upload gets `_UPLOAD_TIMEOUT` in total.
        return self._throttle_seconds + _UPLOAD_TIMEOUT - schedule.OUTAGE_TIMEOUT

    def seconds_until_outage(self) -> float:
        """Return the seconds until the storage counts as unavailable, unless it makes progress."""
        deadline = self.progress_at + self.upload_allowance() + schedule.OUTAGE_TIMEOUT
        return deadline - time.monotonic()

    def wait_for(self, condition: Callable[[], bool], timeout: float | None) -> bool:
        """Wait for a condition on the pending checkpoints, and return False after the timeout."""
        with self._state_changed:
            return self._state_changed.wait_for(condition, timeout)

    # The remaining methods run on background threads. Only `_path` and `_end` have other callers.

    def _fail_if_blocked(self, pending: PendingCheckpoint) -> None:
        if self._watchdog.wait_until_blocked(pending, self.writer, _BLOCKED_TIMEOUT):
            self._fail(
                pending, f"an operation of {self.name} in {self._path(pending)} is unresponsive"
            )

    def _fail(self, pending: PendingCheckpoint, reason: str) -> None:
        """Record an error, after leaving ``COMMITTING`` so that the checkpoint can be cancelled."""
        with self._state_changed:
            if pending.has_ended:
                return
            pending.abort_commit()
        self.record_error(pending, reason)

    def _run(self, pending: PendingCheckpoint, earlier: Sequence[PendingCheckpoint]) -> None:
        """Save a checkpoint. Only a final one survives an error, and is then retried."""
        while pending in self.unfinished:
            try:
                self._save(pending, earlier)
            except _Cancelled:
                break
            except Superseded as error:
                if pending.is_final:
                    self._fail(pending, str(error))
                else:  # The run has a later checkpoint, so an alert would be misleading.
                    _log.warning(
                        "dropped a delayed checkpoint",
                        checkpoint=pending.checkpoint,
                        reason=str(error),
                    )
                break
            except Exception as error:  # noqa: BLE001
                # Later checkpoints would otherwise wait for this one forever.
                if pending.has_ended:
                    break
                self._fail(pending, self._describe_error(pending, error))
                self.wait_for(lambda: pending.has_ended, RETRY_PAUSE)
            else:
                self._watchdog.record_success()
                break
        self._end(pending)

    def _save(self, pending: PendingCheckpoint, earlier: Sequence[PendingCheckpoint]) -> None:
        """Store this process's share. The first writer then commits the checkpoint."""
        self._wait(pending, lambda: all(older.stage >= Stage.REPORTED for older in earlier))
        if self.name in pending.writers:
            self._store(pending)
        self._advance(pending, Stage.REPORTED)

        path = self._path(pending)
        first_writer, *other_writers = pending.writers
        if self.name == first_writer:
            if other_writers:
                self._poll(pending, lambda: list_reports(path).issuperset(other_writers))
            for older in earlier:  # Each writer reports in order.
                self.expect_no_more_reports(older)
            self._wait(pending, lambda: all(older.has_ended for older in earlier))
            self._commit(pending)
        elif pending.awaits_commit:
            pending.is_committed = self._poll(pending, lambda: has_manifest(path))

    def _store(self, pending: PendingCheckpoint) -> None:
        """Store this process's files and its report.

        A retry continues where the previous attempt has failed.
        """
        report = self._write(pending)
        if not pending.is_final:
            pending.shares = ()

        if (uploads := self.writer.uploads) is not None:
            if pending.commits_locally:
                self._commit_locally(pending, report)
            names = [
                stored.file
                for stored in report.files
                if stored.file not in pending.progress.uploaded_files
            ]
            is_cancelled = partial(self.wait_for, lambda: pending.has_ended)
            for name in uploads.send(self.writer.root / pending.directory, names, is_cancelled):
                pending.progress.uploaded_files.add(name)
                self._count_progress_once(pending, key=f"uploaded {name}")
        self._advance(pending, Stage.STORED)

        self._wait(pending, lambda: pending.is_verified)
        write_report(self._path(pending), report)
        self._count_progress_once(pending, key="reported")

    def _write(self, pending: PendingCheckpoint) -> Report:
        """Write the files that are not on the disk yet, and return a report of all files."""

        def on_piece(piece: str) -> None:
            # The memory may change after a cancellation, so such a file must never get its final
            # name.
            if pending.has_ended:
                raise _Cancelled
            self._count_progress_once(pending, key=f"wrote {piece}")

        directory = self.writer.root / pending.directory
        pending.progress.files = {
            number: stored
            for number, stored in pending.progress.files.items()
            if exists(directory / stored.file)
        }
        shares = list(pending.shares)
        files = {number: data for share in shares for number, data in share.files.items()}
        pending.progress.assigned_files = list(files)
        missing = {
            number: data for number, data in files.items() if number not in pending.progress.files
        }

        if shares:  # A cancellation removes them.
            written = self.writer.write(
                pending.directory, missing, pending.progress.synced_pieces, on_piece
            )
            with closing(written):
                for stored in written:
                    pending.progress.files[stored.number] = stored
                    self._count_progress_once(pending, key=f"synced {stored.file}")
        finite = all(share.is_finite() for share in shares)
        return Report(
            self.name, tuple(pending.progress.files.values()), finite, pending.fingerprint
        )

    def _commit_locally(self, pending: PendingCheckpoint, report: Report) -> None:
        """Make the files usable before their upload, once all writers on this machine are done."""
        context = self._context
        directory = self.writer.root / pending.directory
        self._wait(pending, lambda: pending.is_verified)
        write_report(directory, report)
        if not list_reports(directory).issuperset(pending.writers):
            return

        draft = self._draft(pending, self._read_reports(pending, directory), self.parent)
        if self.parent is None and context.resume:  # Only the store has the parent's manifest.
            draft = msgspec.structs.replace(draft, parent=self.resumed_from or "", verified_steps=0)
        commit_locally(context.checkpoint_dir, draft)

    def _draft(
        self, pending: PendingCheckpoint, reports: Sequence[Report], parent: Manifest | None
    ) -> Manifest:
        context = self._context
        return pending.draft(
            reports, parent, job=context.job, run=context.run, goal=context.keep_best
        )

    def _poll(self, pending: PendingCheckpoint, is_complete: Callable[[], bool]) -> bool:
        """Wait for other writers.

        Return False if `is_complete` is still false after they have finished.
        """
        interval = _MIN_POLL_INTERVAL
        listed_at = time.monotonic()
        while True:
            is_last_attempt = not pending.expects_reports
            if is_complete():
                return True
            if is_last_attempt:
                return False
            if pending.is_final and time.monotonic() - listed_at >= _PROGRESS_INTERVAL:
                self._observe_other_writers(pending)
                listed_at = time.monotonic()
            self._wait(pending, lambda: not pending.expects_reports, interval)
            interval = min(_POLL_BACKOFF * interval, _MAX_POLL_INTERVAL)

    def _observe_other_writers(self, pending: PendingCheckpoint) -> None:
        """Count the growth of other writers' files as progress, so that slowness is no outage."""
        for path in tuple(self._recent_paths):
            with suppress(OSError):
                # Retries that keep failing must not count as progress.
                highest = pending.observe_directory(path.name, measure_progress(path))
                self._count_progress_once(pending, key=f"found {highest} in {path.name}")

    def _read_reports(self, pending: PendingCheckpoint, path: StoragePath) -> list[Report]:
        """Return the reports of all writers, or raise ``CheckpointError`` if one is missing."""
        reports = {}
        read = partial(read_report, path)
        for report in map_concurrently(pending.writers, read, _REPORT_READERS):
            if report is not None:
                reports[report.writer] = report
                self._count_progress_once(pending, key=f"read the report of {report.writer}")

        missing = [writer for writer in pending.writers if writer not in reports]
        if missing:
            raise CheckpointError(
                f"the share of {format_names(missing, _MAX_LISTED_WRITERS)} is not visible in "
                f"{path} on this machine",
                hint=(
                    "unless a writer has failed or left, check that all nodes see the same "
                    "checkpoint directory"
                ),
            )
        return list(reports.values())

    def _commit(self, pending: PendingCheckpoint) -> None:
        """Write the manifest, check that its files still exist, and announce the commit."""
        context = self._context
        path = self._path(pending)
        reports = self._read_reports(pending, path)
        draft = self._draft(pending, reports, self._find_parent(pending))

        self._advance(pending, Stage.COMMITTING)
        manifest = commit(
            self._root,
            draft,
            self._event_log(),
            lambda name: self._count_progress_once(pending, key=f"checked {name}"),
        )
        withdraw_if_incomplete(path, manifest)
        if pending.has_ended:  # The commit was blocked, and later ones may have overtaken it.
            raise _Cancelled

        if self.writer.uploads is not None:
            # The store has the checkpoint, whatever is wrong with the local copy.
            with suppress(OSError):
                mark_uploaded(context.checkpoint_dir, manifest)
        self.parent = manifest
        pending.is_committed = True
        self._announce(
            CheckpointCommitted(
                checkpoint=manifest.checkpoint,
                step=manifest.step,
                path=str(path),
                bytes=manifest.bytes,
                seconds=time.monotonic() - pending.start_time,
                parent=manifest.parent,
                finite=manifest.finite,
                cost=pending.cost,
            )
        )

    def _find_parent(self, pending: PendingCheckpoint) -> Manifest | None:
        """Return the run's latest checkpoint, or else the one from which it has resumed."""
        context = self._context
        try:
            listed = list_checkpoints(context.checkpoint_dir, context.job)
        except CheckpointError:
            if self.parent is None and context.resume:
                raise  # Retention needs the link to the resumed run.
            return self.parent  # One unreadable checkpoint must not prevent all commits.

        usable = candidates(listed, RunSelection.of(context))
        manifests = [
            item.manifest
            for item in usable
            if item.manifest and item.path.name != pending.directory
        ]
        for manifest in manifests:
            if manifest.run == context.run or manifest.checkpoint == self.resumed_from:
                return manifest
        if self.parent is not None:
            return self.parent
        return manifests[0] if manifests else None

    def _path(self, pending: PendingCheckpoint) -> StoragePath:
        return self._root / self._context.job / pending.directory

    def _wait(
        self,
        pending: PendingCheckpoint,
        condition: Callable[[], bool],
        timeout: float | None = None,
    ) -> None:
        """Wait without counting as blocked. Raise ``_Cancelled`` if the checkpoint has ended."""
        pending.busy_since = None
        self.wait_for(lambda: pending.has_ended or condition(), timeout)
        pending.busy_since = time.monotonic()
        if pending.has_ended:
            raise _Cancelled

    def _advance(self, pending: PendingCheckpoint, stage: Stage) -> None:
        with self._state_changed:
            if pending.has_ended:
                raise _Cancelled
            pending.advance_to(stage)
            self._state_changed.notify_all()

    def _end(self, pending: PendingCheckpoint) -> None:
        """Remove a checkpoint from :attr:`unfinished`, and release its snapshot's memory."""
        with self._state_changed:
            pending.end()
            self.unfinished = tuple(other for other in self.unfinished if other is not pending)
            self._state_changed.notify_all()

    def _count_progress_once(self, pending: PendingCheckpoint, *, key: str) -> None:
        """Count each ``key`` once, so that failing retries cannot extend a wait forever."""
        if pending.complete_operation(key, time.monotonic()):
            self.reset_stall_timer()

    def _describe_error(self, pending: PendingCheckpoint, error: Exception) -> str:
        if isinstance(error, ReknitError):
            return f"{error}; {error.hint}" if error.hint else str(error)
        if isinstance(error, OSError):
            cause = error.strerror or error
            return f"{self.name} cannot write to {self.writer.root / pending.directory}: {cause}"
        _log.error("failed to save a checkpoint", checkpoint=pending.checkpoint, exc_info=error)
        return f"{self.name}: {error!r}"
