"""Determines the addresses and the default node name of this machine."""

from __future__ import annotations

import contextlib
import re
import socket
import urllib.parse

import psutil

from reknit._utils.errors import UsageError
from reknit.config.address_family import loopback
from reknit.config.value_types import MAX_NODE

WILDCARDS = frozenset({"0.0.0.0", "::"})  # noqa: S104 - these addresses are recognized, not bound


def route_to(url: str) -> str:
    """Return this machine's address on the route to a broker, which other clients of that broker can reach.

    The hostname is unsuitable, because it often resolves to 127.0.1.1 or only on the host itself.
    If `url` lists several brokers, the first one with a non-loopback route is used.
    """
    routes = [_route_to(part.strip()) for part in url.split(",")]
    return next((route for route in routes if not is_loopback(route)), routes[0])


def _route_to(url: str) -> str:
    parts = urllib.parse.urlsplit(url)
    host = parts.hostname or loopback()
    port = parts.port or 4222
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    except OSError:
        return loopback()
    # This machine may have no route for some of the address families.
    for family, _, _, _, address in found:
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
        resolved = {
            str(info[4][0]) for info in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        }
    except OSError:
        return False
    own = {address.address for addresses in psutil.net_if_addrs().values() for address in addresses}
    return any(is_loopback(address) or address in own for address in resolved)


def external_address() -> str:
    """Return this machine's address on its default route, or else its first IPv4 address that is not a loopback."""
    # Documentation addresses; nothing is sent.
    default_route = route_to("nats://192.0.2.1,nats://[2001:db8::1]")
    interfaces = [
        a.address
        for found in psutil.net_if_addrs().values()
        for a in found
        if a.family == socket.AF_INET
    ]
    return next(
        (address for address in (default_route, *interfaces) if not is_loopback(address)),
        loopback(),
    )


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
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", socket.gethostname().partition(".")[0]).strip("-_")
    return name[: MAX_NODE - 4].rstrip("-_") or "node"
