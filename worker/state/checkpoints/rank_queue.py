"""Tracks the checkpoints of restart mode from their start until all ranks have written them."""

from __future__ import annotations

from reknit.worker.state.snapshots.parts import SnapshotId

from .committer import Committer
from .pending import PendingCheckpoint


class RankQueue:
    """Owns the queued and the final checkpoints of one rank.

    A checkpoint is *queued* from :meth:`add` until it is cancelled, or until
    :meth:`conclude_oldest` records that no rank writes it anymore.

    Independently, the checkpoint at the end of a training is *final* from :meth:`mark_newest_final`
    until :meth:`release_final`. Later checkpoints require it, so it is not cancelled in that time.
    A checkpoint that is final but no longer queued is still being committed or retried.

    Only the training thread may use this class. No method communicates, but all ranks must make the
    same transitions, because the contents of the queue determine which collectives they run.

    Args:
        committer: Writes the checkpoints in the background. It may finish a checkpoint at any time,
            which does not change the queue.

    Attributes:
        last_started: The checkpoint that was added last, even if it has ended.
        last_concluded: The latest checkpoint that all ranks have finished writing.
    """

    def __init__(self, committer: Committer) -> None:
        self._committer = committer
        # Both map a checkpoint to the in-memory snapshot that it is written from, oldest first.
        self._queue: dict[PendingCheckpoint, SnapshotId] = {}
        self._final_checkpoints: dict[PendingCheckpoint, SnapshotId] = {}
        self.last_started: PendingCheckpoint | None = None
        self.last_concluded: PendingCheckpoint | None = None

    @property
    def queued(self) -> list[PendingCheckpoint]:
        """The checkpoints that some rank may be writing, oldest first."""
        return list(self._queue)

    @property
    def oldest(self) -> PendingCheckpoint | None:
        """The oldest queued checkpoint, if any."""
        return next(iter(self._queue), None)

    @property
    def snapshots_in_use(self) -> set[SnapshotId]:
        """The snapshots from whose memory this rank may still be writing files."""
        return {
            snapshot
            for pending, snapshot in (self._queue | self._final_checkpoints).items()
            if pending.shares  # The committer empties this when it no longer needs the memory.
        }

    @property
    def unsaved_final_bytes(self) -> int:
        """The memory that this rank holds for final checkpoints that are not stored yet."""
        shares = [share for pending in self._final_checkpoints for share in pending.shares]
        return sum(len(data) for share in shares for data in share.files.values())

    def is_final(self, pending: PendingCheckpoint) -> bool:
        """Return whether a checkpoint is protected from cancellation."""
        return pending in self._final_checkpoints

    def add(self, pending: PendingCheckpoint, snapshot: SnapshotId) -> None:
        """Queue a checkpoint, and start to write it from the memory of ``snapshot``."""
        self._queue[pending] = snapshot
        self.last_started = pending
        self._committer.start(pending)

    def conclude_oldest(self) -> PendingCheckpoint:
        """Remove the oldest checkpoint from the queue, which must not be empty, and return it."""
        pending = next(iter(self._queue))
        del self._queue[pending]
        self.last_concluded = pending
        return pending

    def mark_newest_final(self) -> PendingCheckpoint:
        """Make the newest queued checkpoint final, and return it. The queue must not be empty."""
        newest = next(reversed(self._queue))
        self._final_checkpoints[newest] = self._queue[newest]
        return newest

    def release_final(self, pending: PendingCheckpoint) -> None:
        """Stop protecting a result of :meth:`mark_newest_final`. Call this at most once for each.

        A queued checkpoint continues as an ordinary one. A concluded checkpoint is cancelled,
        because nothing else would stop its retries. That does not undo a commit.
        """
        del self._final_checkpoints[pending]
        if pending not in self._queue:
            self._committer.cancel(pending)

    def drop_superseded(self) -> None:
        """Cancel the queued checkpoints that a new snapshot replaces, to bound their memory."""
        # The oldest checkpoint stays, because slow storage would otherwise never complete any.
        for pending in self.queued[1:]:
            if not self.is_final(pending):
                del self._queue[pending]
                self._committer.cancel(pending)

    def cancel_unless_final(self) -> None:
        """Dequeue and cancel all checkpoints that are not final. A commit in progress continues."""
        cancellable = [pending for pending in self._queue if pending not in self._final_checkpoints]
        # Each checkpoint waits for its predecessor, so cancelling the oldest first would let the
        # next one start to write.
        for pending in reversed(cancellable):
            del self._queue[pending]
            self._committer.cancel(pending)
