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

    Attributes:
        checkpoints: The checkpoints, oldest first. The tuple may be read without the lock.
        recent_paths: The directories in which the progress of other writers counts. There are two,
            because a slower writer may still work on the checkpoint that precedes the final one.
    """

    def __init__(self) -> None:
        self.checkpoints: tuple[PendingCheckpoint, ...] = ()
        self.recent_paths: collections.deque[StoragePath] = collections.deque(maxlen=2)
        self._state_changed = threading.Condition()

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Hold the reentrant lock for a transition, and then wake the waiting threads."""
        with self._state_changed:
            yield
            self._state_changed.notify_all()

    def wait_for(self, condition: Callable[[], bool], timeout: float | None) -> bool:
        """Wait for a condition on the pending checkpoints, and return False after the timeout."""
        with self._state_changed:
            return self._state_changed.wait_for(condition, timeout)

    def add(self, pending: PendingCheckpoint, path: StoragePath) -> Sequence[PendingCheckpoint]:
        """Append a checkpoint that is saved to ``path``, and return the earlier ones."""
        with self._state_changed:
            earlier = self.checkpoints
            self.checkpoints = (*earlier, pending)
            self.recent_paths.append(path)
        return earlier

    def end(self, pending: PendingCheckpoint) -> None:
        """Remove a checkpoint, and release its snapshot's memory."""
        with self.changing():
            pending.end()
            self.checkpoints = tuple(other for other in self.checkpoints if other is not pending)
