"""Addresses as text and back: `host:port`, and `[::1]:port` where the host is an IPv6 address.

The only place that takes such a text apart or puts one together; a colon is otherwise easily cut at the wrong place.
"""

from __future__ import annotations

import re

from reknit.runtime.errors import UsageError

Address = tuple[str, int]  # host, without brackets, and port
_JOINED = re.compile(r"(?:\[([^\s\[\]]*:[^\s\[\]]*)\]|([^\s\[\]:/@]+)):([0-9]{1,5})")


def join(host: str, port: int) -> str:
    """Return `host:port`, an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split(text: str) -> Address:
    """Take apart what `join` has put together; a UsageError if it is anything else."""
    found = _JOINED.fullmatch(text)
    if found is None or not 0 < int(found[3]) < 65536:
        raise UsageError(f"{text!r} is not an address", hint="it must be HOST:PORT, or [::1]:PORT with an IPv6 address")
    return found[1] or found[2], int(found[3])
