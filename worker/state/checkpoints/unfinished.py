"""Synchronizes the threads that save, cancel and wait for checkpoints."""

from __future__ import annotations

import collections
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from reknit.checkpoint.storage import StoragePath

from .pending import PendingCheckpoint


class UnfinishedCheckpoints:
    """The checkpoints of one process that have not ended, and the lock for their transitions.

    One condition variable covers all checkpoints, because a thread may wait for several of them.
    A ``PendingCheckpoint`` has no lock, so each of its transitions must run in :meth:`changing`::

        with unfinished.changing():
            pending.mark_verified()

    Any thread may call the methods. The training thread also takes the lock, so never access the
    storage while holding it.

    Attributes:
        checkpoints: The checkpoints, oldest first. The tuple is replaced on each change, so it may
            be read without the lock.
        recent_paths: The directories of the last two checkpoints, even if they have ended here. A
            process that waits for slower writers watches both for growth, because those writers may
            be one checkpoint behind. Without the lock, copy it with ``tuple()`` before iterating.
    """

    def __init__(self) -> None:
        self.checkpoints: tuple[PendingCheckpoint, ...] = ()
        self.recent_paths: collections.deque[StoragePath] = collections.deque(maxlen=2)
        self._state_changed = threading.Condition()

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Hold the reentrant lock for a transition, and then wake the waiting threads."""
        with self._state_changed:
            try:
                yield
            finally:
                self._state_changed.notify_all()

    def wait_for(self, condition: Callable[[], bool], timeout: float | None) -> bool:
        """Wait for a condition on the pending checkpoints, and return False after the timeout.

        Args:
            condition: Runs with the lock held, initially and after each :meth:`changing` block.
            timeout: The limit in seconds, or None to wait indefinitely.
        """
        with self._state_changed:
            return self._state_changed.wait_for(condition, timeout)

    def add(self, pending: PendingCheckpoint, path: StoragePath) -> Sequence[PendingCheckpoint]:
        """Append a checkpoint that is saved to ``path``, and return the earlier ones.

        This wakes no thread, because threads wait only for the progress of existing checkpoints.
        """
        with self._state_changed:
            earlier = self.checkpoints
            self.checkpoints = (*earlier, pending)
            self.recent_paths.append(path)
        return earlier

    def end(self, pending: PendingCheckpoint) -> None:
        """End and remove a checkpoint, which releases its snapshot's memory. This is idempotent."""
        with self.changing():
            pending.end()
            self.checkpoints = tuple(other for other in self.checkpoints if other is not pending)
