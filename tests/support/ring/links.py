"""Two ends of a ring link, made as workers make theirs: connected and authenticated."""

from __future__ import annotations

import threading

from reknit.worker.links.connect_neighbours import link_next, take_previous
from reknit.worker.links.link import Link
from reknit.worker.links.listener import Listener
from reknit.worker.links.peer_authentication import Hello

GENERATION = 5


def linked(*, share_memory: bool) -> tuple[Link, Link]:
    """A link from worker a to worker b: a's end, to send, and b's, to receive; with or without shared memory."""
    arrived = threading.Event()
    listener = Listener("job", "b", "secret", "127.0.0.1", arrived.set)
    greeting = Hello("job", "ring", GENERATION, "a", 1, "b")
    left = link_next(listener.address, greeting, "secret", lambda: None, lambda: False, share_memory=share_memory)
    right = take_previous(
        listener,
        GENERATION,
        "a",
        on_error=lambda: None,
        wait=lambda seconds: bool(arrived.wait(seconds)),
        moved=lambda: False,
    )
    listener.close()
    assert (left._outgoing is not None, right._incoming is not None) == (share_memory, share_memory)
    return left, right
