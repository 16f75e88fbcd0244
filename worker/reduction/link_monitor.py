"""Monitors the ring connections while the ring thread waits for something else.

Neither a process group nor a reduction server reports that a worker has failed or that the
membership has changed. Both can be detected because they close a ring connection.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from reknit.network.links.connect_neighbors import MembershipChangedError
from reknit.network.links.link import Link, LinkBroken

T = TypeVar("T")
_POLL_INTERVAL = 0.05
"""Seconds between checks for a membership change."""


class LinkMonitor:
    """Waits for a condition or a call, unless a ring link closes or the membership changes.

    Create one monitor for each ring, and `close` it when the ring is rebuilt. The monitor neither
    reads nor closes the links. Only one thread may wait at a time.

    Args:
        previous: The link from the previous worker, or None without a ring neighbor.
        following: The link to the next worker, or None without a ring neighbor.
        interrupted: Returns whether the membership has changed.
    """

    def __init__(
        self, previous: Link | None, following: Link | None, interrupted: Callable[[], bool]
    ) -> None:
        self._interrupted = interrupted
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poll = select.poll()
        self._poll.register(self._eventfd, select.POLLIN)
        self._sides: dict[int, str] = {}
        self._closed = False
        self._lock = threading.Lock()  # It prevents a write to a descriptor number that was reused.
        for link in (previous, following):
            if link is not None and link.fileno() >= 0:
                # Only watch for the end of the stream. Frames from a faster neighbor would cause a
                # busy loop.
                self._poll.register(link.fileno(), select.POLLRDHUP)
                self._sides[link.fileno()] = link.side

    def wake(self) -> None:
        """Wake the thread that is blocked in `wait_until`.

        Any thread may call this, even after `close`.
        """
        with self._lock:
            if not self._closed:
                with contextlib.suppress(BlockingIOError):
                    os.eventfd_write(self._eventfd, 1)

    def run_in_thread(
        self,
        call: Callable[[], T],
        seconds: float | None = None,
        on_late_result: Callable[[T], Any] = lambda _: None,
    ) -> T:
        """Run a blocking call on a new thread, and return its result.

        The thread is abandoned if a link closes, the membership changes, or `seconds` elapse
        (`TimeoutError`). If the call returns after that, `on_late_result` receives its result.
        """
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(call())
            except BaseException as error:  # noqa: BLE001 - The waiting thread raises it.
                future.set_exception(error)
            self.wake()

        def pass_late_result(future: Future[T]) -> None:
            if future.exception() is None:
                on_late_result(future.result())

        threading.Thread(target=run, name="beside-links", daemon=True).start()
        try:
            if not self.wait_until(future.done, seconds):
                raise TimeoutError(f"timed out after {seconds:g} s")
        except BaseException:
            future.add_done_callback(pass_late_result)
            raise
        return future.result()

    def wait_until(self, condition: Callable[[], bool], seconds: float | None = None) -> bool:
        """Wait until `condition` is true, or return False after `seconds`.

        The thread that makes the condition true should call `wake`.

        Raises:
            LinkBroken: If a ring link has closed.
            MembershipChangedError: If the membership has changed.
        """
        deadline = math.inf if seconds is None else time.monotonic() + seconds
        while not condition():
            if self._interrupted():
                raise MembershipChangedError("the membership changed during the all-reduce")
            timeout = min(_POLL_INTERVAL, deadline - time.monotonic())
            if timeout <= 0:
                return False

            milliseconds = max(1, round(timeout * 1000))
            for descriptor, _ in self._poll.poll(milliseconds):
                if descriptor == self._eventfd:
                    with contextlib.suppress(BlockingIOError):
                        os.eventfd_read(self._eventfd)
                else:
                    raise LinkBroken(
                        self._sides[descriptor], "the connection was closed by the peer or aborted"
                    )
        return True

    def close(self) -> None:
        """Close the eventfd that wakes the waiting thread."""
        with self._lock:
            if not self._closed:
                self._closed = True
                os.close(self._eventfd)
