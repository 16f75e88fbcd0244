"""Writes and commits checkpoints in both ring mode and restart mode.

Each writer stores its files and then a report. The first writer waits for all reports, and writes
the manifest. This needs neither the broker nor a collective. See docs/design/checkpoints.md.

A writer is a worker or a *saver*, which is a process that an agent starts to write an in-memory
snapshot to storage without the script.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future

from reknit._utils import log
from reknit._utils.errors import ReknitError
from reknit.checkpoint.commit import Superseded
from reknit.checkpoint.deadline import RETRY_PAUSE, in_background
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.naming import is_saver_checkpoint
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.run_record import RunRecords
from reknit.checkpoint.storage import StoragePath
from reknit.config.child_process_env import RunContext
from reknit.events import CheckpointCommitted, CheckpointFailed

from .directory import remove_share
from .lineage import CheckpointLineage
from .outage_timer import OutageTimer
from .pending import PendingCheckpoint, Stage
from .save_procedure import SaveCancelled, SaveProcedure
from .unfinished import UnfinishedCheckpoints
from .watchdog import BlockedOperationWatchdog
from .writer import MAX_THREADS, Writer

# If a file operation takes this many seconds, the watchdog tests the storage with a new write. If
# that write succeeds, the operation gets the same time again before its checkpoint fails.
_BLOCKED_TIMEOUT = 60.0
_log = log.get("checkpoint")


def no_event_log() -> str:
    """Return the ID that stands for an unknown event log."""
    return ""


class Committer:
    """Saves this process's share of each checkpoint, in order and in the background.

    Each checkpoint has its own thread, so a cancelled one that hangs in the file system does not
    delay the next.

    That thread runs a :class:`SaveProcedure`. This class starts and cancels the procedures, and
    handles their errors. A *final* checkpoint, which no later one would replace, has
    ``retries_errors`` set and is retried after any error except ``Superseded``. Any other
    checkpoint is discarded.

    There are three ways to stop a checkpoint, and each builds on the previous one:

    * :meth:`cancel` ends it and releases its memory. Its files remain, so the first writer may
      still commit them.
    * :meth:`discard` also deletes this process's files.
    * :meth:`fail` first announces a failure, and discards only if there is no retry.

    Any thread may call the methods, which take the reentrant lock of ``UnfinishedCheckpoints`` for
    each transition. All writers must start their checkpoints in the same order.

    Args:
        name: This process's name among the writers.
        context: The run's configuration, including the checkpoint directory.
        announce: Receives each commit and each new error of this process. It is called on any
            thread, without the lock.
        event_log: Returns the ID of the event log, which fences the commit: it fails if another
            event log has taken over the job's checkpoints.
        threads: The number of files that are written at the same time.

    Attributes:
        lineage: Determines the parent of the next checkpoint.
        outage: Measures for how long the storage has made no progress.
    """

    def __init__(
        self,
        name: str,
        context: RunContext,
        *,
        announce: Callable[[CheckpointCommitted | CheckpointFailed], None],
        event_log: Callable[[], str] = no_event_log,
        threads: int = MAX_THREADS,
    ) -> None:
        self.name = name
        self.lineage = CheckpointLineage(context)
        self.outage = OutageTimer(self._may_be_uploading)
        self.writer = Writer(
            name,
            job=context.job,
            checkpoint_dir=context.checkpoint_dir,
            keep=context.checkpoint_keep,
            threads=threads,
        )
        self._context = context
        self._root = storage_path(context.checkpoint_dir)
        self._announce = announce
        self._event_log = event_log
        self._unfinished = UnfinishedCheckpoints()
        self._watchdog = BlockedOperationWatchdog(self.wait_for)

    @property
    def unfinished(self) -> tuple[PendingCheckpoint, ...]:
        """The checkpoints that have not ended, oldest first."""
        return self._unfinished.checkpoints

    def start(self, pending: PendingCheckpoint) -> None:
        """Start to save a checkpoint in the background.

        Call this once for each checkpoint. The memory of ``pending.shares`` must not change until
        that attribute is empty.
        """
        pending.start_time = time.monotonic()
        earlier = self._unfinished.add(pending, self._path(pending))
        procedure = self._create_procedure(pending, earlier)
        in_background(lambda: self._run(procedure))
        # The watchdog keeps a hung file operation from blocking later checkpoints. It is not needed
        # for an object store, whose client has timeouts, or in a saver, where no checkpoint waits.
        if self.writer.uploads is None and not is_saver_checkpoint(pending.checkpoint):
            in_background(lambda: self._fail_if_blocked(pending))

    def start_final(self, pending: PendingCheckpoint) -> None:
        """Start a checkpoint that is retried after errors, and whose commit this process awaits."""
        pending.require_commit()
        self.start(pending)

    def record_resume(self, checkpoint: str) -> None:
        """Record the ID of the checkpoint that another process has restored for this run."""
        self.lineage.resumed_from = checkpoint

    def discard_after_peer_error(self, pending: PendingCheckpoint, reason: str) -> None:
        """Discard a checkpoint whose failure has already been announced."""
        with self._unfinished.changing():
            pending.record_error(reason)
        self.discard(pending)

    def mark_verified(self, pending: PendingCheckpoint) -> None:
        """Allow this process to report its files, because its snapshot is known to be valid."""
        with self._unfinished.changing():
            pending.mark_verified()

    def expect_no_more_reports(self, pending: PendingCheckpoint) -> None:
        """Make a checkpoint fail unless its reports exist, because no writer is still working."""
        with self._unfinished.changing():
            pending.expect_no_more_reports()

    def stop_retrying(self, pending: PendingCheckpoint) -> None:
        """Let a checkpoint continue, but discard it after its next error."""
        with self._unfinished.changing():
            pending.stop_retrying()

    def cancel(self, pending: PendingCheckpoint) -> None:
        """Cancel a checkpoint, so that its memory can be reused.

        A commit in progress continues, without retries.
        """
        with self._unfinished.changing():
            pending.stop_retrying()
            if pending.stage is not Stage.COMMITTING:
                self._unfinished.end(pending)

    def fail(self, pending: PendingCheckpoint, reason: str) -> None:
        """Announce a failure, and discard the checkpoint unless it is final."""
        if reason != pending.last_error:  # A retry usually fails for the same reason.
            self._announce(
                CheckpointFailed(
                    checkpoint=pending.checkpoint,
                    reason=reason,
                    step=pending.step,
                    worker=self.name,
                )
            )
        with self._unfinished.changing():
            pending.record_error(reason)
            if not pending.retries_errors:
                self.discard(pending)

    def discard(self, pending: PendingCheckpoint) -> None:
        """Cancel a checkpoint that can no longer be committed, and remove this process's files."""
        self.cancel(pending)
        if pending.has_ended:  # Otherwise a commit is in progress, and needs the files.
            path = self._path(pending)
            in_background(lambda: remove_share(path, self.name, pending.progress.assigned_files))

    def check_unshared(self) -> Future[bool]:
        """Check in the background whether this node sees a different checkpoint directory.

        A marker file is created in the directory when a run starts. The result is True if this node
        cannot see that file, and False if it can or if the storage fails.
        """
        context = self._context
        records = RunRecords(self._root, context.job)

        def lacks_mark() -> bool:
            try:
                return not records.is_marked(context.run, has_term=context.term is not None)
            except (OSError, ReknitError):
                return False

        return in_background(lacks_mark)

    def wait_for(self, condition: Callable[[], bool], timeout: float | None) -> bool:
        """Wait for a condition on the pending checkpoints, and return False after the timeout.

        ``condition`` runs with the lock held after each transition, so it must not block.
        """
        return self._unfinished.wait_for(condition, timeout)

    def _create_procedure(
        self, pending: PendingCheckpoint, earlier: Sequence[PendingCheckpoint]
    ) -> SaveProcedure:
        return SaveProcedure(
            pending=pending,
            earlier=earlier,
            path=self._path(pending),
            on_commit=lambda manifest: self._announce_commit(pending, manifest),
            name=self.name,
            checkpoint_dir=self._context.checkpoint_dir,
            root=self._root,
            writer=self.writer,
            unfinished=self._unfinished,
            lineage=self.lineage,
            outage=self.outage,
            event_log=self._event_log,
        )

    def _path(self, pending: PendingCheckpoint) -> StoragePath:
        return self._root / self._context.job / pending.directory

    def _may_be_uploading(self) -> bool:
        """Return whether a slow upload, rather than an error, can explain a lack of progress."""
        has_failed = any(pending.last_error is not None for pending in self.unfinished)
        return self.writer.uploads is not None and not has_failed

    # The remaining methods run on background threads.

    def _announce_commit(self, pending: PendingCheckpoint, manifest: Manifest) -> None:
        self._announce(
            CheckpointCommitted(
                checkpoint=manifest.checkpoint,
                step=manifest.step,
                path=str(self._path(pending)),
                bytes=manifest.bytes,
                seconds=time.monotonic() - pending.start_time,
                parent=manifest.parent,
                finite=manifest.finite,
                cost=pending.cost,
            )
        )

    def _fail_if_blocked(self, pending: PendingCheckpoint) -> None:
        if self._watchdog.wait_until_blocked(pending, self.writer, _BLOCKED_TIMEOUT):
            self._abort_attempt(
                pending, f"an operation of {self.name} in {self._path(pending)} is unresponsive"
            )

    def _abort_attempt(self, pending: PendingCheckpoint, reason: str) -> None:
        """Call :meth:`fail` after leaving ``COMMITTING``, which would prevent a discard."""
        with self._unfinished.changing():
            if pending.has_ended:
                return
            pending.abort_commit()
        self.fail(pending, reason)

    def _run(self, procedure: SaveProcedure) -> None:
        """Save a checkpoint. Only a final one survives an error, and is then retried."""
        pending = procedure.pending
        while pending in self.unfinished:
            try:
                procedure.run()
            except SaveCancelled:
                break
            except Superseded as error:
                self._handle_rejected_commit(pending, error)
                break
            except Exception as error:  # noqa: BLE001
                # If an error ended this thread, later checkpoints would wait for this one forever.
                if pending.has_ended:
                    break
                self._abort_attempt(pending, self._describe_error(pending, error))
            else:
                self._watchdog.record_success()
                break
            # Unless the checkpoint is final, `fail` has discarded it, which ends both this pause
            # and the loop.
            self.wait_for(lambda: pending.has_ended, RETRY_PAUSE)
        self._unfinished.end(pending)

    def _handle_rejected_commit(self, pending: PendingCheckpoint, error: Superseded) -> None:
        """Handle a commit that was rejected because the run already has a later checkpoint."""
        if pending.retries_errors:
            self._abort_attempt(pending, str(error))
        else:  # No progress is lost, so an alert would be misleading.
            _log.warning(
                "dropped a delayed checkpoint", checkpoint=pending.checkpoint, reason=str(error)
            )

    def _describe_error(self, pending: PendingCheckpoint, error: Exception) -> str:
        """Return the reason to announce, and log the traceback of an unexpected error."""
        if isinstance(error, ReknitError):
            return f"{error}; {error.hint}" if error.hint else str(error)
        if isinstance(error, OSError):
            cause = error.strerror or error
            return f"{self.name} cannot write to {self.writer.root / pending.directory}: {cause}"
        _log.error("failed to save a checkpoint", checkpoint=pending.checkpoint, exc_info=error)
        return f"{self.name}: {error!r}"
