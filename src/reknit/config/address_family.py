"""IPv4 or IPv6: what a socket must know that shall listen on a host, and where this machine reaches itself."""

from __future__ import annotations

import contextlib
import socket


def loopback() -> str:
    """Return the address at which this machine reaches itself: 127.0.0.1, on one that has IPv6 alone ::1."""
    for host in ("127.0.0.1", "::1"):
        with contextlib.suppress(OSError), socket.socket(family_of(host)) as probe:
            probe.bind((host, 0))
            return host
    return "127.0.0.1"  # neither is up: whoever listens there says so


def family_of(host: str) -> socket.AddressFamily:
    """Return the address family to listen with on a host: a name's first address tells."""
    if ":" in host:
        return socket.AF_INET6
    return socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0][0]
