"""Detects IPv6 support on this machine."""

from __future__ import annotations

import socket


def has_ipv6() -> bool:
    """Return whether a socket can bind to ::1."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True
