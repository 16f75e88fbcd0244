"""Helper that creates both ends of a connected and authenticated ring link."""

from __future__ import annotations

import threading

from reknit.network.links.connect_neighbors import accept_previous, connect_next
from reknit.network.links.link import Link
from reknit.network.links.peer_authentication import Hello

from reknit.network.links.listener import Listener

GENERATION = 5


def linked(*, share_memory: bool) -> tuple[Link, Link]:
    """Return the sending end (worker a) and the receiving end (worker b) of a new link."""
    arrived = threading.Event()
    listener = Listener("job", "b", "secret", "127.0.0.1", arrived.set)
    hello = Hello("job", "ring", GENERATION, "a", 1, "b")
    left = connect_next(
        listener.address, hello, "secret", lambda: None, lambda: False, share_memory=share_memory
    )
    right = accept_previous(
        listener,
        GENERATION,
        "a",
        on_error=lambda: None,
        wait=lambda seconds: bool(arrived.wait(seconds)),
        membership_changed=lambda: False,
    )
    listener.close()
    assert (left._outgoing is not None, right._incoming is not None) == (share_memory, share_memory)
    return left, right
