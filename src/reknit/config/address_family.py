"""Chooses between IPv4 and IPv6 for listening sockets and for the loopback address."""

from __future__ import annotations

import contextlib
import socket


def loopback() -> str:
    """Return the loopback address: `127.0.0.1`, or `::1` on an IPv6-only machine."""
    for host in ("127.0.0.1", "::1"):
        with contextlib.suppress(OSError), socket.socket(family_of(host)) as probe:
            probe.bind((host, 0))
            return host
    return "127.0.0.1"  # Neither works. The caller reports the error when it binds.


def family_of(host: str) -> socket.AddressFamily:
    """Return the socket address family (IPv4 or IPv6) for `host`.

    For a host name, its first address is used.
    """
    if ":" in host:
        return socket.AF_INET6
    family, *_ = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
    return family
