"""Opens TCP connections that can be cancelled, and selects their congestion control algorithm.

CUBIC and Reno treat every lost packet as congestion. With a round-trip time of 30 ms and 1% packet
loss, a connection reaches about 5 Mbit/s regardless of the available bandwidth. High-latency
connections therefore use BBR, which sends at the measured bandwidth. Parallel connections would not
help: 1 Gbit/s would require 200 connections, and each frame would be delayed by the slowest one.
"""

from __future__ import annotations

import errno
import functools
import select
import socket
import struct
import time
from collections.abc import Callable

from reknit._utils import log
from reknit.config.address import split

# Seconds between checks for cancellation.
POLL_INTERVAL = 0.05
# The round-trip time, in seconds, from which a connection uses BBR. Connections within a data
# center stay below it.
HIGH_LATENCY = 0.002
# The field tcpi_min_rtt of Linux's tcp_info, in microseconds.
_MIN_RTT = struct.Struct("=148xI")
_UNKNOWN_RTT = 0xFFFFFFFF


def ready(sock: socket.socket, events: int, seconds: float) -> bool:
    """Wait until a socket is readable (`POLLIN`) or writable (`POLLOUT`), or has failed."""
    # select() rejects descriptors above 1023, and scripts may have many open files.
    poll = select.poll()
    poll.register(sock, events)
    return bool(poll.poll(1000 * seconds))


def connect(
    address: str,
    timeout: float,
    raise_if_cancelled: Callable[[], None],
    on_socket: Callable[[socket.socket], object] = lambda _sock: None,
) -> socket.socket:
    """Connect to `host:port` and return a non-blocking socket.

    Args:
        address: The peer's `host:port`.
        timeout: Seconds to wait for a host that does not respond.
        raise_if_cancelled: Called periodically while waiting. It cancels the attempt by raising an
            exception.
        on_socket: Receives the socket before it connects, so that another thread can shut it down.

    Raises:
        OSError: The connection was refused, the host is unreachable, or the timeout expired.
    """
    family, kind, proto, _, target = socket.getaddrinfo(*split(address), type=socket.SOCK_STREAM)[0]
    sock = socket.socket(family, kind, proto)
    try:
        on_socket(sock)
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        deadline = time.monotonic() + timeout
        code = sock.connect_ex(target)
        while code in (errno.EINPROGRESS, errno.EWOULDBLOCK):
            raise_if_cancelled()
            if ready(sock, select.POLLOUT, POLL_INTERVAL):
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            elif time.monotonic() > deadline:
                raise TimeoutError(f"no response from {target[0]} within {timeout:g} s")

        if code not in (0, errno.EISCONN):
            error_type = ConnectionRefusedError if code == errno.ECONNREFUSED else ConnectionError
            raise error_type(f"{errno.errorcode.get(code, '?')} (errno {code})")
        choose_congestion_control(sock)
    except BaseException:
        sock.close()
        raise
    return sock


def has_high_latency(sock: socket.socket) -> bool:
    """Return whether the shortest measured round trip is at least `HIGH_LATENCY`."""
    try:
        tcp_info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size)
        (min_rtt,) = _MIN_RTT.unpack(tcp_info)
    except (OSError, struct.error):
        return False
    return bool(HIGH_LATENCY * 1e6 <= min_rtt < _UNKNOWN_RTT)


def choose_congestion_control(sock: socket.socket) -> None:
    """Switch a new high-latency connection to BBR, or warn once if the kernel forbids that."""
    if has_high_latency(sock):
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        except OSError:
            _warn_once()


@functools.cache
def _warn_once() -> None:
    log.get("links").warning(
        "failed to enable BBR on a high-latency connection: packet loss will slow down the ring",
        hint=(
            "as root: modprobe tcp_bbr; sysctl net.ipv4.tcp_allowed_congestion_control='reno "
            "cubic bbr'"
        ),
    )
