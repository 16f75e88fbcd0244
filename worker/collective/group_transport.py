"""A transport over a process group: gradients go from device to device; the rest of the ring stays on its own links.

One step: all tell each other, over the links, that their slots are computed; the pieces go round in ticks
(`ordered_fold`); then the control piece goes round the links as ever, and carries what the result must hash to.

The engine thread never blocks in the group: a thread does, while the engine watches the links. When they break, the
group and that thread are left behind, and the next generation has its own.
"""

from __future__ import annotations

import contextlib
import functools
import os
import select
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, NoReturn, TypeVar

import numpy as np
import torch
import xxhash

from reknit.runtime.errors import ReknitError
from reknit.runtime.large_buffers import Buffer
from reknit.worker.links.connect_neighbours import WorldMoved
from reknit.worker.links.link import Link, LinkBroken

from . import process_group
from .all_gather import circulate
from .ordered_fold import Folded, OrderedFold
from .process_group import Group, Make, MeetingStore
from .reduction import Reduction, Route
from .step_agreement import Settled

T = TypeVar("T")
_SLICE = 0.05
"""Seconds between looks at whether the world has moved on."""
PATIENCE = 30.0
"""Seconds without an end of a fold until it has failed: all members have begun it, so nobody computes meanwhile."""
EXPLAIN = 1.0
"""Seconds that a failure waits for its cause to show: a link that ends, or a newer world."""
ATTEMPTS = 3
"""Failures in a row, though no link broke and the world stayed, until the run fails with them."""
_FAREWELL = 2.0
"""Seconds that the end of a session waits for groups to be gone."""


class Unusable(ReknitError):
    """Members reach each other over the ring's links, but not as a process group."""


class GroupTransport:
    """See `interface.Transport`.

    Args:
        device: where gradients are added up.
    """

    def __init__(self, device: torch.device, make: Make, moved: Callable[[], bool]) -> None:
        self._device = device
        self._make = make
        self._moved = moved
        self._previous: Link | None = None
        self._watch: LinkWatch | None = None
        self._backend: Any = None
        # a stream of its own: what the script computes meanwhile is not waited for
        self._stream: torch.cuda.Stream | None = None
        self._left: list[threading.Thread] = []
        self._failures = 0

    def reduce(self, work: Reduction) -> tuple[Settled, int]:
        """See `interface.Transport`."""
        try:
            own = work.assemble()
            if work.previous is not self._previous or (work.previous is not None and self._backend is None):
                self._enter(work.where, work.previous, work.following)
            folded = self._fold(work, own)
        except (LinkBroken, WorldMoved):
            self._leave()
            raise
        except ReknitError:  # of this worker's own slots
            raise
        except Exception as failed:  # noqa: BLE001 - libraries raise what they like
            self._explain(failed)
        self._failures = 0
        digest = xxhash.xxh3_64(work.chain.to_bytes(8, "little"))
        digest.update(work.result.data)
        return work.conclude(digest, sent=folded.sent, got=folded.got, doubt=not folded.finite)

    def _fold(self, work: Reduction, own: Sequence[Buffer]) -> Folded:
        where, stream = work.where, self._stream
        group = Group(self._backend, where.place, where.size) if self._backend is not None else None

        def run() -> Folded:
            with torch.cuda.stream(stream):
                todo = OrderedFold(where, work.shape, own, work.result, device=self._device)
                return todo.run(group)

        if self._watch is None:
            return run()
        try:
            return self._watch.beside(run, PATIENCE)
        except BaseException:
            work.result = np.empty(0, np.uint8)  # what is left behind may still write to the other one
            raise

    # ------------------------------------------------------------------------------------------------- generations

    def _enter(self, where: Route, previous: Link | None, following: Link | None) -> None:
        """Make the group of these links."""
        self._leave()
        if self._device.type == "cuda":
            self._stream = torch.cuda.Stream(self._device)
        if previous is None or following is None:
            return
        self._previous = previous
        self._watch = LinkWatch(previous, following, self._moved)
        store = MeetingStore(functools.partial(circulate, where.place, where.size, previous, following))
        make = functools.partial(self._make, store, where.place, where.size)
        self._backend = self._watch.beside(make, late=process_group.abort)

    def _leave(self) -> None:
        """Give up the group."""
        if self._backend is not None:
            self._left = [thread for thread in self._left if thread.is_alive()]
            self._left.append(process_group.abort(self._backend))
        if self._watch is not None:
            self._watch.close()
        self._backend = self._watch = self._previous = self._stream = None

    def _explain(self, failed: Exception) -> NoReturn:
        """The group failed because some member is gone, not always a neighbour: the links or the world tell who.

        Raises:
            LinkBroken: a link has ended; or nothing shows, and the ring is linked anew.
            Unusable: nothing shows, again and again.
        """
        try:
            if self._watch is not None:
                self._watch.until(lambda: False, EXPLAIN)
        finally:
            self._leave()
        why = str(failed).strip().partition("\n")[0] or type(failed).__name__  # without the stack that C++ adds to it
        self._failures += 1
        if self._failures >= ATTEMPTS:
            raise Unusable(
                f"the process group failed {self._failures} times in a row while all links held: {why}",
                hint="is a firewall between the nodes? The library uses ports of its own, --transport tcp does not",
            ) from failed
        raise LinkBroken("previous", f"process group: {why}") from failed

    def close(self) -> None:
        """See `interface.Transport`; waits a little for what groups hold to be freed."""
        self._leave()
        deadline = time.monotonic() + _FAREWELL
        for thread in self._left:
            thread.join(max(0.0, deadline - time.monotonic()))


class LinkWatch:
    """Waits for a process group while watching the ring's links.

    A process group reports neither the death of a neighbor nor a membership change, but both close a link.

    Used like this: `watch = LinkWatch(previous, following, moved)`, `watch.until(lambda: work.done)`, `watch.close()`.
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
