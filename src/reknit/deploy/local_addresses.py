"""Determines the addresses and the default node name of this machine."""

from __future__ import annotations

import contextlib
import re
import socket
import urllib.parse

import psutil

from reknit._utils.errors import UsageError
from reknit.config.address_family import loopback
from reknit.config.value_types import MAX_NODE_NAME_LENGTH

WILDCARDS = frozenset({"0.0.0.0", "::"})  # noqa: S104 - these addresses are recognized, not bound
_DEFAULT_NATS_PORT = 4222
_NAME_SUFFIX_LENGTH = 4  # Reserved for a suffix that makes a node name unique.


def route_to(url: str) -> str:
    """Return this machine's address on the route to a broker, which other nodes can reach.

    The hostname is unsuitable, because it often resolves to 127.0.1.1 or only on the host itself.
    If `url` lists several brokers, the first one with a non-loopback route is used.
    """
    routes = [_route_to(part.strip()) for part in url.split(",")]
    external_routes = [route for route in routes if not is_loopback(route)]
    return external_routes[0] if external_routes else routes[0]


def _route_to(url: str) -> str:
    parts = urllib.parse.urlsplit(url)
    host = parts.hostname or loopback()
    port = parts.port or _DEFAULT_NATS_PORT
    try:
        results = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    except OSError:
        return loopback()
    # This machine may have no route for some of the address families.
    for family, _, _, _, address in results:
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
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
        results = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError:
        return False

    resolved = {str(address[0]) for _, _, _, _, address in results}
    assigned = {entry.address for entries in psutil.net_if_addrs().values() for entry in entries}
    return any(is_loopback(address) or address in assigned for address in resolved)


def external_address() -> str:
    """Return this machine's address on its default route, or else an external IPv4 address."""
    # These addresses are reserved for documentation, and nothing is sent to them.
    default_route = route_to("nats://192.0.2.1,nats://[2001:db8::1]")
    if not is_loopback(default_route):
        return default_route

    for entries in psutil.net_if_addrs().values():
        for entry in entries:
            if entry.family == socket.AF_INET and not is_loopback(entry.address):
                return entry.address
    return loopback()


def check_host(host: str) -> None:
    """Raise `UsageError` unless this machine can listen on the address `host`."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError as error:
        raise UsageError(
            f"this machine cannot listen on {host!r}: {error.strerror or error}",
            hint="set --host to one of this machine's addresses (`hostname -I` lists them)",
        ) from error


def node_name() -> str:
    """Derive a valid node name from the hostname."""
    short_hostname, _, _ = socket.gethostname().partition(".")
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", short_hostname).strip("-_")
    name = name[: MAX_NODE_NAME_LENGTH - _NAME_SUFFIX_LENGTH].rstrip("-_")
    return name or "node"
