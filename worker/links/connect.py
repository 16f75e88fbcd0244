"""A TCP connection that nobody has to wait for: made without blocking, given up as soon as it is not wanted."""

from __future__ import annotations

import errno
import select
import socket
import time
from collections.abc import Callable

from reknit.config.discovery.address import split

from .long_path import choose_congestion_control

SLICE = 0.05
"""Seconds between looks at whether it is still wanted."""


def ready(sock: socket.socket, what: int, seconds: float) -> bool:
    """Wait until a socket can be read (`select.POLLIN`) or written (`POLLOUT`), or has failed."""
    poll = select.poll()  # select() refuses descriptors from 1024 on, and scripts may have many files open
    poll.register(sock, what)
    return bool(poll.poll(1000 * seconds))


def connect(
    address: str,
    patience: float,  # seconds until a host that does not answer at all is given up
    still_wanted: Callable[[], None],  # called again and again while waiting; raises if not
    made: Callable[[socket.socket], object] = lambda _sock: None,
) -> socket.socket:
    """Connect to `host:port`; the socket does not block, and is `made` first: another thread can shut it down.

    Refused, unreachable, or no answer (`TimeoutError`) is an `OSError`, whose text says which.
    """
    family, kind, proto, _, target = socket.getaddrinfo(*split(address), type=socket.SOCK_STREAM)[0]
    sock = socket.socket(family, kind, proto)
    try:
        made(sock)
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        give_up = time.monotonic() + patience
        code = sock.connect_ex(target)
        while code in (errno.EINPROGRESS, errno.EWOULDBLOCK):
            still_wanted()
            if ready(sock, select.POLLOUT, SLICE):
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            elif time.monotonic() > give_up:
                raise TimeoutError(f"no answer from {target[0]} within {patience:g} s")
        if code not in (0, errno.EISCONN):
            raise ConnectionError(f"{errno.errorcode.get(code, '?')} (errno {code})")
        choose_congestion_control(sock)
    except BaseException:
        sock.close()
        raise
    return sock
