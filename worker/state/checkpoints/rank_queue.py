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

    No method is collective, but the training threads of all ranks must make the same transitions.

    Attributes:
        last_started: The checkpoint that was added last, even if it has ended.
        last_concluded: The latest checkpoint that all ranks have finished writing.
    """

    def __init__(self, committer: Committer) -> None:
        self._committer = committer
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
            if pending.shares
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
        """Remove the oldest checkpoint from the queue, and return it."""
        pending = next(iter(self._queue))
        del self._queue[pending]
        self.last_concluded = pending
        return pending

    def mark_newest_final(self) -> PendingCheckpoint:
        """Make the newest queued checkpoint final, and return it."""
        newest = next(reversed(self._queue))
        self._final_checkpoints[newest] = self._queue[newest]
        return newest

    def release_final(self, pending: PendingCheckpoint) -> None:
        """Stop protecting a final checkpoint, and cancel it unless it is still queued."""
        del self._final_checkpoints[pending]
        if pending not in self._queue:
            self._committer.cancel(pending)

    def drop_superseded(self) -> None:
        """Cancel the queued checkpoints that a new snapshot replaces, to bound their memory."""
        queue = list(self._queue)
        replaceable = [pending for pending in queue[1:] if pending not in self._final_checkpoints]
        # The committer always keeps the first checkpoint of the list, so that slow storage still
        # completes one. The oldest must have that position, even if it is final.
        remaining = self._committer.cancel_superseded(queue[:1] + replaceable)
        for pending in set(replaceable) - set(remaining):
            del self._queue[pending]

    def cancel_unless_final(self) -> None:
        """Cancel the queued checkpoints that are neither final nor being committed."""
        cancellable = [pending for pending in self._queue if pending not in self._final_checkpoints]
        for pending in reversed(cancellable):
            del self._queue[pending]
            self._committer.cancel(pending)
