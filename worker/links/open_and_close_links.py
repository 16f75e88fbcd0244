"""Both links of a worker in one generation: made together, broken together."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from reknit.config.child_process_env import WorkerContext
from reknit.events import Member
from reknit.run.ring_repair_without_broker import name_in_ring

from .connect_neighbours import WorldMoved, link_next, take_previous
from .link import Link
from .listener import Listener
from .mutual_tls import MutualTls
from .peer_authentication import Hello

_SLICE = 0.05
"""Seconds between looks at whether the world has moved on."""


class Neighbours:
    """The links to the previous and to the next worker; both None in a world of one.

    Args:
        wait: blocks up to so many seconds, until something arrived or the world moved (may return early).
    """

    def __init__(
        self,
        context: WorkerContext,
        *,
        listener: Listener | None,  # our listener, None if this worker can only be alone
        wait: Callable[[float], None],
        moved: Callable[[], bool],
    ) -> None:
        self.previous: Link | None = None
        self.following: Link | None = None
        self._context = context
        self._listener = listener
        self._wait = wait
        self._moved = moved

    def link(self, members: Sequence[Member], incarnation: int, generation: int, without: tuple[str, ...] = ()) -> None:
        """Close the links that are there, dial the next worker and take the connection of the previous one.

        `without`: the dead of this generation, who are not among `members`.
        """
        self.close()
        if len(members) == 1:
            return
        assert self._listener is not None
        context = self._context
        place = [m.worker for m in members].index(context.worker)
        previous, following = members[place - 1], members[(place + 1) % len(members)]
        self._listener.forget_before(generation)
        me = name_in_ring(context.worker, without)
        greeting = Hello(context.job, "ring", generation, me, incarnation, following.worker)
        self.following = link_next(
            following.address,
            greeting,
            context.secret,
            self._send_failed,
            self._moved,
            lanes=context.lanes,
            tls=MutualTls.of(context),
        )
        self.previous = take_previous(
            self._listener,
            generation,
            name_in_ring(previous.worker, without),
            on_error=self._send_failed,
            wait=self._wait,
            moved=self._moved,
        )
        if self._moved():
            raise WorldMoved("a newer world arrived while linking")

    def drain(self) -> None:
        """Wait until everything that was sent is with the kernel, as long as the link holds and the world stays."""
        following = self.following
        while following is not None and not following.drain(_SLICE):
            if following.aborted or self._moved():
                return

    def bye(self, step: int) -> None:
        """Tell the next worker that the run is over for us."""
        if self.following is not None:
            self.following.bye(step)

    def abort(self, before: int | None = None) -> None:
        """Give up links of generations before this one (all, if None); safe from any thread."""
        for link in (self.previous, self.following):
            if link is not None and (before is None or link.generation < before):
                link.abort()

    def close(self) -> None:
        """Close both links and free what they hold."""
        for link in (self.previous, self.following):
            if link is not None:
                link.close()
        self.previous = self.following = None

    def _send_failed(self) -> None:
        # called by a sender thread: frees the engine, which waits at the other link; that peer is not to blame
        previous = self.previous
        if previous is not None:
            previous.interrupt()
