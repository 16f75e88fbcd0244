"""Formats and parses `host:port` addresses, including IPv6 addresses such as `[::1]:port`.

Always use these functions, because splitting on a colon breaks for IPv6.
"""

from __future__ import annotations

import re

from reknit._utils.errors import UsageError

Address = tuple[str, int]  # Host (without brackets) and port.
MAX_PORT = 65535
_JOINED = re.compile(r"(?P<host>\[[^\s\[\]]*:[^\s\[\]]*\]|[^\s\[\]:/@]+):(?P<port>[0-9]{1,5})")


def join(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split(text: str) -> Address:
    """Parse `host:port` into a host and a port. Raise `UsageError` if the address is invalid."""
    match = _JOINED.fullmatch(text)
    if match is None or not 0 < int(match["port"]) <= MAX_PORT:
        raise UsageError(
            f"invalid address {text!r}", hint="use HOST:PORT, or [::1]:PORT for an IPv6 address"
        )
    return match["host"].strip("[]"), int(match["port"])
