"""Determines the addresses and the default node name of this machine."""

from __future__ import annotations

import contextlib
import hashlib
import re
import socket
import urllib.parse

from reknit._utils.errors import UsageError
from reknit.config.sockets import free_port, loopback
from reknit.config.value_types import MAX_NODE_NAME_LENGTH

WILDCARDS = ("0.0.0.0", "::")  # noqa: S104 - these addresses are recognized, not bound
DEFAULT_PORT = 4222
_NAME_SUFFIX_LENGTH = 4  # Reserved for a suffix that makes a node name unique.


def route_to(url: str) -> str:
    """Return this machine's address on the route to a broker, which other nodes can reach.

    The hostname is unsuitable, because it often resolves to 127.0.1.1 or only on the host itself.
    If `url` lists several brokers, the first one with a non-loopback route is used.
    """
    routes = [_route_to(part.strip()) for part in url.split(",")]
    return min(routes, key=is_loopback)


def _route_to(url: str) -> str:
    parts = urllib.parse.urlsplit(url)
    port = parts.port or DEFAULT_PORT
    with contextlib.suppress(OSError):
        for family, kind, *_, address in socket.getaddrinfo(
            parts.hostname, port, type=socket.SOCK_DGRAM
        ):
            # This machine may have no route for some of the address families.
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(address)  # Connecting a UDP socket sends no packet.
                return str(probe.getsockname()[0])
    return loopback()


def is_loopback(host: str) -> bool:
    """Return True if `host` is a loopback address or `localhost`."""
    return host in {"localhost", "::1"} or host.startswith("127.")


def is_local(host: str) -> bool:
    """Return True if a name or address belongs to this machine."""
    if host == socket.gethostname():
        return True
    try:
        resolved = {
            str(address[0]) for *_, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        }
    except OSError:
        return False
    return any(is_loopback(address) or address in _assigned_addresses() for address in resolved)


def external_address() -> str:
    """Return this machine's address on its default route, or else any external address."""
    # These addresses are reserved for documentation, and nothing is sent to them.
    default_route = route_to("nats://192.0.2.1,nats://[2001:db8::1]")
    # A link-local address ends with the name of an interface, which is meaningless elsewhere.
    assigned = [address for address in _assigned_addresses() if "%" not in address]
    assigned.sort(key=lambda address: ":" in address)  # IPv4 comes first.
    return min([default_route, *assigned], key=is_loopback)


def _assigned_addresses() -> list[str]:
    import psutil  # noqa: PLC0415 - a job on one node does not need it

    return [
        entry.address
        for entries in psutil.net_if_addrs().values()
        for entry in entries
        if entry.family != psutil.AF_LINK
    ]


def check_host(host: str) -> None:
    """Raise `UsageError` unless this machine can listen on the address `host`."""
    try:
        free_port(host)
    except OSError as error:
        raise UsageError(
            f"this machine cannot listen on {host!r}: {error.strerror or error}",
            hint="set --host to one of this machine's addresses (`hostname -I` lists them)",
        ) from error


def broker_key(url: str) -> str:
    """Return a value that is equal for all launchers that expect their broker at the same place."""
    is_local = is_loopback(urllib.parse.urlsplit(url).hostname or "")
    host = socket.gethostname() if is_local else ""
    return hashlib.sha256(f"{host}/{url}".encode()).hexdigest()[:16]


def node_name() -> str:
    """Derive a valid node name from the hostname."""
    short_hostname, _, _ = socket.gethostname().partition(".")
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", short_hostname).strip("-_")
    name = name[: MAX_NODE_NAME_LENGTH - _NAME_SUFFIX_LENGTH].rstrip("-_")
    return name or "node"
