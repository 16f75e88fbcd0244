"""Formats and parses `host:port` addresses, including bracketed IPv6 addresses such as `[::1]:port`.

Always use these functions, because splitting on a colon breaks for IPv6.
"""

from __future__ import annotations

import re

from reknit._utils.errors import UsageError

Address = tuple[str, int]  # Host (without brackets) and port.
_JOINED = re.compile(r"(?:\[([^\s\[\]]*:[^\s\[\]]*)\]|([^\s\[\]:/@]+)):([0-9]{1,5})")


def join(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split(text: str) -> Address:
    """Parse `host:port` into a host and a port. Raise `UsageError` if the address is invalid."""
    found = _JOINED.fullmatch(text)
    if found is None or not 0 < int(found[3]) < 65536:
        raise UsageError(
            f"invalid address {text!r}", hint="use HOST:PORT, or [::1]:PORT for an IPv6 address"
        )
    return found[1] or found[2], int(found[3])
