"""Runs file and console I/O on a thread, so that a destination that hangs blocks no event loop.

Unlike the threads of `asyncio.to_thread`, a writer's thread is not shared with other work, and the
interpreter does not wait for it at exit.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import traceback
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")
# The approximate memory that a queued operation takes in addition to its data.
_OPERATION_BYTES = 256

_writers: weakref.WeakSet[BackgroundWriter] = weakref.WeakSet()


def resolve(future: Future[T], work: Callable[[], T]) -> None:
    """Run `work` on this thread, and pass its result or exception to `future`."""
    try:
        result = work()
    except BaseException as error:  # noqa: BLE001 - The thread that waits for the result raises it.
        future.set_exception(error)
    else:
        future.set_result(result)


class BackgroundWriter:
    """A thread that runs I/O operations in order. It starts with the first operation.

    Any thread may queue operations, and queuing never waits for I/O. If the queue is full, `offer`
    drops its operation, whereas `submit` and `call` exceed the limit.

    A writer is never closed. Its daemon thread runs until the process exits, so call `flush` before
    exiting, or queued operations are lost. A forked child starts with an empty queue.

    Args:
        name: The name of the thread.
        max_bytes: The total size of the queued operations at which the queue is `full`.
    """

    def __init__(self, name: str, max_bytes: int = 4 << 20) -> None:
        self._name = name
        self._max_bytes = max_bytes
        self.reset()
        _writers.add(self)

    def reset(self) -> None:
        """Forget the thread and its queue. In a forked process, they belong to the parent."""
        self._queue: deque[tuple[Callable[[], object], int]] = deque()
        self._queued_bytes = 0
        self._busy_since: float | None = None
        self._changed = threading.Condition()
        self._has_thread = False

    @property
    def full(self) -> bool:
        """Whether the queue has reached its size."""
        return self._queued_bytes >= self._max_bytes

    @property
    def idle(self) -> bool:
        """Whether all operations have finished."""
        return not self._queue

    @property
    def blocked_seconds(self) -> float:
        """The time for which the current operation has been running."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    def offer(self, operation: Callable[[], object], size: int = 0) -> bool:
        """Queue an operation that holds `size` bytes.

        If the queue is full, drop the operation and return False.
        """
        if self.full:
            return False
        self.submit(operation, size)
        return True

    def submit(self, operation: Callable[[], object], size: int = 0) -> None:
        """Queue an operation that must not be dropped. An `OSError` that it raises is ignored.

        A caller that produces a stream of operations must pause while the queue is `full`.
        """
        with self._changed:
            if not self._has_thread:
                threading.Thread(target=self._run, name=self._name, daemon=True).start()
                self._has_thread = True
            self._queue.append((operation, size + _OPERATION_BYTES))
            self._queued_bytes += size + _OPERATION_BYTES
            self._changed.notify_all()

    def call(self, operation: Callable[[], T]) -> Future[T]:
        """Queue an operation, and return a future for its result or exception."""
        future: Future[T] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                resolve(future, operation)

        self.submit(run)
        return future

    def flush(self, timeout: float | None = None) -> bool:
        """Wait until all operations have finished, and return whether they have.

        The time for which the current operation has already been blocked counts toward `timeout`.
        """
        remaining = None if timeout is None else timeout - self.blocked_seconds
        with self._changed:
            return self._changed.wait_for(lambda: self.idle, remaining)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                # The operation stays queued while it runs, so that `flush` waits for it.
                operation, size = self._queue[0]
            self._busy_since = time.monotonic()
            try:
                operation()
            except OSError:
                pass  # A closed console or a full disk must not stop the training.
            except Exception:  # noqa: BLE001 - a bug in one operation must not block all later ones
                with contextlib.suppress(OSError, ValueError):
                    traceback.print_exc()
            self._busy_since = None
            with self._changed:
                self._queue.popleft()
                self._queued_bytes -= size
                self._changed.notify_all()


def _reset_writers() -> None:
    for writer in _writers:
        writer.reset()


os.register_at_fork(after_in_child=_reset_writers)
