"""Waiting for something that is no link, without losing sight of the links: whoever dies is noticed at once.

A library that talks to peers says nothing when a neighbour's process is gone or a newer world has cut the links.
The links do, and both show on their sockets: so the engine thread never blocks in one, it waits here.
"""

from __future__ import annotations

import contextlib
import os
import select
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from reknit.worker.links.connect_neighbours import WorldMoved
from reknit.worker.links.link import Link, LinkBroken

T = TypeVar("T")
_SLICE = 0.05
"""Seconds between looks at whether the world has moved on."""


class Watch:
    """Watches both links of a generation, and a bell that any thread may ring.

    Used like this: `watch = Watch(previous, following, moved)`, `watch.until(lambda: work.done)`, `watch.close()`.
    """

    def __init__(self, previous: Link | None, following: Link | None, moved: Callable[[], bool]) -> None:
        self._moved = moved
        self._bell = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poll = select.poll()
        self._poll.register(self._bell, select.POLLIN)
        self._sides: dict[int, str] = {}
        self._closed = False
        self._lock = threading.Lock()  # nobody may write to the bell's number once it is another file's
        for link in (previous, following):
            if link is not None and link.fileno() >= 0:
                # only the end of the stream: frames that a faster neighbour has sent already must not wake us for ever
                self._poll.register(link.fileno(), select.POLLRDHUP)
                self._sides[link.fileno()] = link.side

    def ring(self) -> None:
        """Wake the waiter; any thread, also after `close`."""
        with self._lock:
            if not self._closed:
                with contextlib.suppress(BlockingIOError):
                    os.eventfd_write(self._bell, 1)

    def beside(
        self, call: Callable[[], T], seconds: float | None = None, late: Callable[[T], Any] = lambda _: None
    ) -> T:
        """Return what a call returns that may block: it runs on a thread of its own, which is left behind if need be.

        That is so after so many seconds too (`TimeoutError`); `late` gets what the call returns after it was left
        behind.
        """
        done: Future[T] = Future()

        def run() -> None:
            try:
                done.set_result(call())
            except BaseException as error:  # noqa: BLE001 - whatever it is, it is told to the thread that waits
                done.set_exception(error)
            self.ring()

        threading.Thread(target=run, name="beside-links", daemon=True).start()
        try:
            if not self.until(done.done, seconds):
                raise TimeoutError(f"nothing within {seconds:g} s")
        except BaseException:
            done.add_done_callback(lambda done: None if done.exception() else late(done.result()))
            raise
        return done.result()

    def until(self, true: Callable[[], bool], seconds: float | None = None) -> bool:
        """Wait until `true()`, looked at whenever the bell rings; False after `seconds`."""
        deadline = None if seconds is None else time.monotonic() + seconds
        while not true():
            if self._moved():
                raise WorldMoved("a newer world arrived while the process group was at work")
            left = _SLICE if deadline is None else min(_SLICE, deadline - time.monotonic())
            if left <= 0:
                return False
            for descriptor, _ in self._poll.poll(max(1, round(left * 1000))):
                if descriptor == self._bell:
                    with contextlib.suppress(BlockingIOError):
                        os.eventfd_read(self._bell)
                else:
                    raise LinkBroken(self._sides[descriptor], "closed by the peer or aborted")
        return True

    def close(self) -> None:
        """Free the bell."""
        with self._lock:
            if not self._closed:
                self._closed = True
                os.close(self._bell)
