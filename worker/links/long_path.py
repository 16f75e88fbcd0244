"""TCP over a path of several milliseconds, where the defaults of most machines use a small part of the line.

CUBIC and Reno take each lost packet for congestion: with 30 ms and 1 % loss a connection gets some 5 Mbit/s, whatever
the line. BBR sends at the rate that it measures. Rejected: several connections a link. It would take twenty of them for
100 Mbit/s, two hundred for a gigabit, and a frame would wait for the slowest.
"""

from __future__ import annotations

import functools
import socket
import struct

from reknit.runtime import log

LONG = 0.002  # seconds there and back; nothing is changed within a data centre
_MIN_RTT = struct.Struct("=148xI")  # tcpi_min_rtt of Linux's tcp_info, microseconds
_UNKNOWN = 0xFFFFFFFF


def is_long(sock: socket.socket) -> bool:
    """True if the shortest round trip that the kernel has seen on this connection is long."""
    try:
        (least,) = _MIN_RTT.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size))
    except (OSError, struct.error):
        return False
    return bool(LONG * 1e6 <= least < _UNKNOWN)


def choose_congestion_control(sock: socket.socket) -> None:
    """Have a fresh connection use BBR if its path is long; where the kernel does not let us, that is said once."""
    if is_long(sock):
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        except OSError:
            _say_once()


@functools.cache
def _say_once() -> None:
    log.get("links").warning(
        "a peer is far away and BBR is not allowed here: lost packets will slow the ring down",
        hint="as root: modprobe tcp_bbr; sysctl net.ipv4.tcp_allowed_congestion_control='reno cubic bbr'",
    )
