"""Stores one process's share of one checkpoint, and commits it on the first writer."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from reknit._utils.errors import CheckpointError
from reknit._utils.formatting import format_names
from reknit.checkpoint.commit import commit
from reknit.checkpoint.delete import has_manifest
from reknit.checkpoint.local_cache import commit_locally, mark_uploaded
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.reports import Report, list_reports, read_report, write_report
from reknit.checkpoint.storage import StoragePath, exists

from .directory import measure_progress, withdraw_if_incomplete
from .lineage import CheckpointLineage
from .outage_timer import OutageTimer
from .pending import PendingCheckpoint, Share, Stage
from .unfinished import UnfinishedCheckpoints
from .writer import Uploads, Writer, map_concurrently

_MIN_POLL_INTERVAL = 0.01
_MAX_POLL_INTERVAL = 1.0
_POLL_BACKOFF = 1.3
# Seconds between two listings of the other writers' files.
_PROGRESS_INTERVAL = 30.0
# Reports are read concurrently, since hundreds of consecutive requests would take many seconds.
_REPORT_READERS = 16
_MAX_LISTED_WRITERS = 4


class SaveCancelled(Exception):
    """The checkpoint has ended while its thread was still working on it."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class SaveProcedure:
    """The work of one checkpoint's thread. After an error, :meth:`run` can be called again.

    It moves the checkpoint through the values of :class:`Stage`:

    1. It waits until all earlier checkpoints are reported, and stores this process's files.
    2. Once the snapshot is verified, it writes a *report*, which is a list of the stored files.
    3. On the first writer, it waits for all reports and earlier checkpoints, and commits.

    Any thread can cancel a checkpoint by ending it. Its own thread then raises ``SaveCancelled`` at
    the next wait, stage or piece of a file. A *watchdog* thread detects blocked storage operations
    from ``pending.busy_since``.

    Each step must be safe to repeat, because a retry starts again at step 1 and skips only the work
    that ``pending.progress`` records. Storage is never accessed with the lock held.

    Attributes:
        pending: The checkpoint. Its ``awaits_verification`` delays step 2, ``expects_reports``
            prolongs the wait in step 3, and ``awaits_commit`` makes the other processes wait for
            the manifest. With ``retries_errors``, the snapshot's memory is kept for a retry.
        earlier: The checkpoints that were unfinished when this one started.
        path: The checkpoint's directory. With an object store, the files are first written to a
            local directory under ``writer.root``.
        on_commit: Receives the manifest, if this process has committed it.
        name: This process's name among the writers.
        checkpoint_dir: The directory or URL that contains the checkpoints of all jobs.
        root: ``checkpoint_dir`` as a path, which a later ``chdir()`` does not affect.
        writer: Writes and uploads the files.
        unfinished: Provides the lock for the transitions of ``pending``, and the waits for them.
        lineage: Drafts the manifest, and records it as the parent of the next checkpoint.
        outage: Is reset on progress, so that threads which wait for the checkpoint keep waiting.
        event_log: Returns the ID of the event log, which fences the commit. See :func:`commit`.
    """

    pending: PendingCheckpoint
    earlier: Sequence[PendingCheckpoint]
    path: StoragePath
    on_commit: Callable[[Manifest], None]

    # All checkpoints of a process share the remaining fields.
    name: str
    checkpoint_dir: str
    root: StoragePath
    writer: Writer
    unfinished: UnfinishedCheckpoints
    lineage: CheckpointLineage
    outage: OutageTimer
    event_log: Callable[[], str]

    @property
    def _disk_directory(self) -> Path:
        """Where the files are written. It differs from ``path`` only with an object store."""
        return self.writer.root / self.pending.directory

    def run(self) -> None:
        """Store this process's share. The first writer then commits the checkpoint.

        Raises:
            SaveCancelled: If another thread has ended the checkpoint.
            Superseded: If the run already has a later checkpoint.
            CheckpointError: If the writers' reports or files are missing or inconsistent.
            OSError: If the storage fails.
        """
        self._wait(lambda: all(older.stage >= Stage.REPORTED for older in self.earlier))
        if self.name in self.pending.writers:
            self._store()
        self._advance(Stage.REPORTED)

        if self.name == self.pending.writers[0]:
            self._wait_for_reports()
            self._wait_for_earlier_checkpoints()
            self._commit()
        elif self.pending.awaits_commit and self._poll(lambda: has_manifest(self.path)):
            self._record_commit()

    def _wait_for_reports(self) -> None:
        """Wait until all other writers have reported or have stopped working."""
        other_writers = self.pending.writers[1:]
        if other_writers:
            # The result is ignored, because a listing may be stale. `_commit` reads each report by
            # name, and fails if one is missing.
            self._poll(lambda: list_reports(self.path).issuperset(other_writers))

    def _wait_for_earlier_checkpoints(self) -> None:
        """Keep the commits in order. This must follow :meth:`_wait_for_reports`."""
        # Each writer reports its checkpoints in order, so a report that is still missing for an
        # earlier checkpoint will never arrive.
        for older in self.earlier:
            with self.unfinished.changing():
                older.expect_no_more_reports()
        self._wait(lambda: all(older.has_ended for older in self.earlier))

    def _store(self) -> None:
        """Store this process's files and its report."""
        report = self._write()
        if not self.pending.retries_errors:  # Only a retry could need the memory again.
            self.pending.release_shares()

        if (uploads := self.writer.uploads) is not None:
            if self.pending.spec.commits_locally:
                self._commit_locally(report)
            self._upload(uploads, report)
        self._advance(Stage.STORED)

        self._wait(lambda: not self.pending.awaits_verification)
        write_report(self.path, report)
        self._count_progress_once(key="reported")

    def _write(self) -> Report:
        """Write the files that are not on the disk yet, and return a report of all files."""
        progress = self.pending.progress
        # Files of an earlier attempt may have been deleted, and must then be written again.
        progress.files = {
            number: stored
            for number, stored in progress.files.items()
            if exists(self._disk_directory / stored.file)
        }

        shares = self.pending.shares  # Read once, because a cancellation empties the attribute.
        if shares:
            self._write_missing_files(shares)
        finite = all(share.is_finite() for share in shares)
        return Report(
            self.name, tuple(progress.files.values()), finite, self.pending.spec.fingerprint
        )

    def _write_missing_files(self, shares: Sequence[Share]) -> None:
        progress = self.pending.progress
        files = {number: data for share in shares for number, data in share.files.items()}
        progress.assigned_files = list(files)
        missing = {number: data for number, data in files.items() if number not in progress.files}

        written = self.writer.write(
            self.pending.directory, missing, progress.synced_pieces, self._on_piece_written
        )
        with closing(written):
            for stored in written:
                progress.files[stored.number] = stored
                self._count_progress_once(key=f"synced {stored.file}")

    def _on_piece_written(self, piece: str) -> None:
        """Count progress or abort the file. This runs on the writer's file threads."""
        # The memory may change after a cancellation, so such a file must never get its final name.
        if self.pending.has_ended:
            raise SaveCancelled
        self._count_progress_once(key=f"wrote {piece}")

    def _upload(self, uploads: Uploads, report: Report) -> None:
        """Upload the files that no earlier attempt has uploaded."""
        uploaded = self.pending.progress.uploaded_files
        names = [stored.file for stored in report.files if stored.file not in uploaded]
        for name in uploads.send(self._disk_directory, names, lambda: self.pending.has_ended):
            uploaded.add(name)
            self._count_progress_once(key=f"uploaded {name}")

    def _commit_locally(self, report: Report) -> None:
        """Make the files on the disk usable before their upload.

        The last writer to report commits them. If the writers use different disks, none sees all
        reports, and only the object store gets a manifest.
        """
        directory = self._disk_directory
        self._wait(lambda: not self.pending.awaits_verification)
        write_report(directory, report)
        if not list_reports(directory).issuperset(self.pending.writers):
            return

        reports = self._read_reports(directory)
        commit_locally(self.checkpoint_dir, self.lineage.draft_locally(self.pending, reports))

    def _poll(self, is_complete: Callable[[], bool]) -> bool:
        """Return True once ``is_complete()`` holds, or False once no more reports are expected.

        A final checkpoint (``retries_errors``) also observes the progress of the other writers.
        """
        interval = _MIN_POLL_INTERVAL
        listed_at = time.monotonic()
        while True:
            # This is read first, so that one check follows the end of the last writer's work.
            is_last_attempt = not self.pending.expects_reports
            if is_complete():
                return True
            if is_last_attempt:
                return False
            if self.pending.retries_errors and time.monotonic() - listed_at >= _PROGRESS_INTERVAL:
                self._observe_other_writers()
                listed_at = time.monotonic()
            self._wait(lambda: not self.pending.expects_reports, interval)
            interval = min(_POLL_BACKOFF * interval, _MAX_POLL_INTERVAL)

    def _observe_other_writers(self) -> None:
        """Count the growth of other writers' files as progress, so that slowness is no outage."""
        for path in tuple(self.unfinished.recent_paths):
            with suppress(OSError):  # A missing or unreadable directory shows no progress.
                # Retries that keep failing must not count as progress.
                highest = self.pending.progress.observe_directory(path.name, measure_progress(path))
                self._count_progress_once(key=f"found {highest} in {path.name}")

    def _read_reports(self, path: StoragePath) -> list[Report]:
        """Return the reports of all writers, or raise ``CheckpointError`` if one is missing."""
        reports = {}
        read = partial(read_report, path)
        for report in map_concurrently(self.pending.writers, read, _REPORT_READERS):
            if report is not None:
                reports[report.writer] = report
                self._count_progress_once(key=f"read the report of {report.writer}")

        missing = [writer for writer in self.pending.writers if writer not in reports]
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

    def _commit(self) -> None:
        """Write the manifest, check that its files still exist, and announce the commit."""
        path = self.path
        reports = self._read_reports(path)
        draft = self.lineage.draft(self.pending, reports)

        self._advance(Stage.COMMITTING)
        manifest = commit(
            self.root,
            draft,
            self.event_log(),
            lambda name: self._count_progress_once(key=f"checked {name}"),
        )
        withdraw_if_incomplete(path, manifest)
        # The watchdog ends a checkpoint whose commit hangs. Later checkpoints may have been
        # committed since, so this one must be neither announced nor made the parent.
        if self.pending.has_ended:
            raise SaveCancelled

        if self.writer.uploads is not None:
            # The store has the checkpoint, whatever is wrong with the local copy.
            with suppress(OSError):
                mark_uploaded(self.checkpoint_dir, manifest)
        self.lineage.parent = manifest
        self._record_commit()
        self.on_commit(manifest)

    def _wait(self, condition: Callable[[], bool], timeout: float | None = None) -> None:
        """Wait without counting as blocked. Raise ``SaveCancelled`` if the checkpoint has ended."""
        self.pending.busy_since = None
        self.unfinished.wait_for(lambda: self.pending.has_ended or condition(), timeout)
        self.pending.busy_since = time.monotonic()
        if self.pending.has_ended:
            raise SaveCancelled

    def _advance(self, stage: Stage) -> None:
        with self.unfinished.changing():
            if self.pending.has_ended:
                raise SaveCancelled
            self.pending.advance_to(stage)

    def _record_commit(self) -> None:
        with self.unfinished.changing():
            self.pending.record_commit()

    def _count_progress_once(self, *, key: str) -> None:
        """Record a completed storage operation, which ``key`` identifies across retries.

        Every call shows the watchdog that this thread is not blocked. Only a new key resets the
        outage timer, so that failing retries cannot extend a wait forever.
        """
        self.pending.busy_since = time.monotonic()
        if self.pending.progress.record_operation(key):
            self.outage.reset()
