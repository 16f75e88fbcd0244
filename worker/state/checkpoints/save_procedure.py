"""Stores one process's share of one checkpoint, and commits it on the first writer."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial

from reknit._utils.errors import CheckpointError
from reknit._utils.formatting import format_names
from reknit.checkpoint.commit import commit
from reknit.checkpoint.delete import has_manifest
from reknit.checkpoint.local_cache import commit_locally, mark_uploaded
from reknit.checkpoint.reports import (
    Report,
    list_reports,
    read_report,
    write_report,
)
from reknit.checkpoint.storage import StoragePath, exists
from reknit.config.child_process_env import RunContext
from reknit.events import CheckpointCommitted

from .directory import measure_progress, withdraw_if_incomplete
from .lineage import CheckpointLineage
from .outage_timer import OutageTimer
from .pending import PendingCheckpoint, Stage
from .unfinished import UnfinishedCheckpoints
from .writer import Writer, map_concurrently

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
    the next wait, stage or piece of a file.

    Attributes:
        earlier: The checkpoints that were unfinished when this one started.
        path: The checkpoint's directory under ``root``. With an object store, the files are first
            written to a local directory under ``writer.root``.
        name: This process's name among the writers.
        announce: Receives the commit.
        event_log: Returns the ID of the event log, which fences the commit. See :func:`commit`.
    """

    pending: PendingCheckpoint
    earlier: Sequence[PendingCheckpoint]
    path: StoragePath

    # All checkpoints of a process share the remaining fields.
    name: str
    context: RunContext
    root: StoragePath
    writer: Writer
    unfinished: UnfinishedCheckpoints
    lineage: CheckpointLineage
    outage: OutageTimer
    announce: Callable[[CheckpointCommitted], None]
    event_log: Callable[[], str]

    def run(self) -> None:
        """Store this process's share. The first writer then commits the checkpoint."""
        self._wait(lambda: all(older.stage >= Stage.REPORTED for older in self.earlier))
        if self.name in self.pending.writers:
            self._store()
        self._advance(Stage.REPORTED)

        path = self.path
        first_writer, *other_writers = self.pending.writers
        if self.name == first_writer:
            if other_writers:
                self._poll(lambda: list_reports(path).issuperset(other_writers))
            # Each writer reports its checkpoints in order, so a report that is still missing for an
            # earlier checkpoint will never arrive.
            for older in self.earlier:
                with self.unfinished.changing():
                    older.expect_no_more_reports()
            self._wait(lambda: all(older.has_ended for older in self.earlier))
            self._commit()
        elif self.pending.awaits_commit and self._poll(lambda: has_manifest(path)):
            self._record_commit()

    def _store(self) -> None:
        """Store this process's files and its report.

        A retry continues where the previous attempt has failed.
        """
        report = self._write()
        if not self.pending.retries_errors:
            self.pending.release_shares()

        if (uploads := self.writer.uploads) is not None:
            if self.pending.spec.commits_locally:
                self._commit_locally(report)
            names = [
                stored.file
                for stored in report.files
                if stored.file not in self.pending.progress.uploaded_files
            ]
            directory = self.writer.root / self.pending.directory
            for name in uploads.send(directory, names, self._wait_for_cancellation):
                self.pending.progress.uploaded_files.add(name)
                self._count_progress_once(key=f"uploaded {name}")
        self._advance(Stage.STORED)

        self._wait(lambda: self.pending.is_verified)
        write_report(self.path, report)
        self._count_progress_once(key="reported")

    def _write(self) -> Report:
        """Write the files that are not on the disk yet, and return a report of all files."""

        def on_piece(piece: str) -> None:
            # The memory may change after a cancellation, so such a file must never get its final
            # name.
            if self.pending.has_ended:
                raise SaveCancelled
            self._count_progress_once(key=f"wrote {piece}")

        directory = self.writer.root / self.pending.directory
        self.pending.progress.files = {
            number: stored
            for number, stored in self.pending.progress.files.items()
            if exists(directory / stored.file)
        }
        shares = list(self.pending.shares)
        files = {number: data for share in shares for number, data in share.files.items()}
        self.pending.progress.assigned_files = list(files)
        missing = {
            number: data
            for number, data in files.items()
            if number not in self.pending.progress.files
        }

        if shares:  # They are empty after `release_shares`.
            written = self.writer.write(
                self.pending.directory, missing, self.pending.progress.synced_pieces, on_piece
            )
            with closing(written):
                for stored in written:
                    self.pending.progress.files[stored.number] = stored
                    self._count_progress_once(key=f"synced {stored.file}")
        finite = all(share.is_finite() for share in shares)
        return Report(
            self.name,
            tuple(self.pending.progress.files.values()),
            finite,
            self.pending.spec.fingerprint,
        )

    def _commit_locally(self, report: Report) -> None:
        """Make the files usable before their upload, once all writers on this machine are done."""
        context = self.context
        directory = self.writer.root / self.pending.directory
        self._wait(lambda: self.pending.is_verified)
        write_report(directory, report)
        if not list_reports(directory).issuperset(self.pending.writers):
            return

        reports = self._read_reports(directory)
        commit_locally(context.checkpoint_dir, self.lineage.draft_locally(self.pending, reports))

    def _poll(self, is_complete: Callable[[], bool]) -> bool:
        """Wait for other writers.

        Return False if `is_complete` is still false after they have finished.
        """
        interval = _MIN_POLL_INTERVAL
        listed_at = time.monotonic()
        while True:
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
            with suppress(OSError):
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
        context = self.context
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
        if self.pending.has_ended:  # The commit was blocked, and later ones may have overtaken it.
            raise SaveCancelled

        if self.writer.uploads is not None:
            # The store has the checkpoint, whatever is wrong with the local copy.
            with suppress(OSError):
                mark_uploaded(context.checkpoint_dir, manifest)
        self.lineage.parent = manifest
        self._record_commit()
        self.announce(
            CheckpointCommitted(
                checkpoint=manifest.checkpoint,
                step=manifest.step,
                path=str(path),
                bytes=manifest.bytes,
                seconds=time.monotonic() - self.pending.start_time,
                parent=manifest.parent,
                finite=manifest.finite,
                cost=self.pending.cost,
            )
        )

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

    def _wait_for_cancellation(self, timeout: float) -> bool:
        """Sleep for ``timeout`` seconds, but return True as soon as the checkpoint has ended."""
        return self.unfinished.wait_for(lambda: self.pending.has_ended, timeout)

    def _record_commit(self) -> None:
        with self.unfinished.changing():
            self.pending.record_commit()

    def _count_progress_once(self, *, key: str) -> None:
        """Count each ``key`` once, so that failing retries cannot extend a wait forever."""
        self.pending.busy_since = time.monotonic()
        if self.pending.progress.record_operation(key):
            self.outage.reset()
