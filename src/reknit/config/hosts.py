"""Parses what identifies and describes a host: addresses, labels and the list of `--discover`."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from reknit._utils.errors import UsageError
from reknit._utils.formatting import quote_briefly
from reknit.events import ListedHost

from .limits import MAX_LISTED_HOSTS, MAX_PROCESSES_PER_NODE
from .paths import parse_path

Address = tuple[str, int]  # Host (without brackets) and port.
MAX_PORT = 65535
_JOINED = re.compile(r"(?P<host>\[[^\s\[\]]*:[^\s\[\]]*\]|[^\s\[\]:/@]+):(?P<port>[0-9]{1,5})")

# Maximum total size of a node's labels, which must fit in a gossip datagram.
_MAX_LABEL_BYTES = 256
# Set on every node, so that host lists can refer to the node by its host name.
HOSTNAME = "hostname"
# The speed of the node's workers, relative to those on nodes without this label.
SPEED = "speed"
# The labels that describe a node's location, from coarse to fine. Nodes that lack a label are
# grouped together.
LEVELS = ("region", "zone", "rack")
_MIN_SPEED = 1e-6
_MAX_SPEED = 1e6
_LABEL = r"([A-Za-z0-9][A-Za-z0-9_.-]*)=([A-Za-z0-9_.:/-]+)"

_HOST_NAME = r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,252}[A-Za-z0-9_])?\.?"


# --- Addresses. Always use these functions, because splitting on a colon breaks for IPv6 ---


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


# --- Node labels ---


def parse_labels(source: str | Mapping[str, object]) -> dict[str, str]:
    """Parse node labels from a string such as `rack=r7,zone=b`, or from a TOML table."""
    if isinstance(source, str):
        parts = source.split(",")
    else:
        parts = [f"{key}={value}" for key, value in source.items()]
    labels: dict[str, str] = {}
    for part in filter(None, map(str.strip, parts)):
        match = re.fullmatch(_LABEL, part)
        if match is None:
            raise UsageError(
                f"invalid label {quote_briefly(part)}: expected KEY=VALUE",
                hint="for example, --label rack=r7",
            )
        key, value = match.groups()
        if labels.setdefault(key, value) != value:
            raise UsageError(
                f"the label {key!r} is set twice: {labels[key]!r} and {value!r}",
                hint="remove one of the values",
            )

    if SPEED in labels and speed_of(labels) is None:
        raise UsageError(
            f"invalid label speed={labels[SPEED]}: expected a positive number "
            f"between {_MIN_SPEED:f} and {_MAX_SPEED:.0f}",
            hint=(
                "use --label speed=0.5 for a node whose workers are half as fast as those on "
                "unlabeled nodes"
            ),
        )
    if len(format_labels(labels)) > _MAX_LABEL_BYTES:
        raise UsageError(
            f"the labels exceed {_MAX_LABEL_BYTES} characters in total",
            hint="remove or shorten some labels",
        )
    return labels


def speed_of(labels: Mapping[str, str]) -> float | None:
    """Return the value of the `speed` label, or None if it is missing or invalid."""
    try:
        speed = float(labels.get(SPEED, ""))
    except ValueError:
        return None
    return speed if _MIN_SPEED <= speed <= _MAX_SPEED else None


def format_labels(labels: Mapping[str, str]) -> str:
    """Format a node's labels as a sorted, comma-separated string such as `rack=r7,zone=b`."""
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))


# --- Host lists ---


class HostSource(NamedTuple):
    """The script or file that provides the host list."""

    kind: str  # `script` or `file`.
    path: str  # An absolute path.

    def __str__(self) -> str:
        return f"{self.kind}:{self.path}"


def source_of(text: str) -> HostSource:
    """Parse the value of `--discover`."""
    kind, _, location = text.strip().partition(":")
    location = location.strip()
    if kind not in {"script", "file"} or not location:
        raise UsageError(
            f"invalid host discovery source {quote_briefly(text)}",
            hint="use script:PATH or file:PATH",
        )
    return HostSource(kind, str(Path(parse_path(location)).absolute()))


def parse_host_list(text: str) -> dict[str, int]:
    """Map each host to its worker count, or to 0 if it has none.

    Each line is `host`, `host:slots` or `[fd00::7]:slots`, as in the output of Horovod's discovery
    scripts. One invalid line rejects the whole list, because the missing hosts would be drained.
    """
    hosts: dict[str, int] = {}
    for number, line in enumerate(text.splitlines(), 1):
        entry = line.partition("#")[0].strip()
        if not entry:
            continue
        try:
            _add_host(hosts, entry)
        except ValueError as error:
            raise UsageError(
                f"line {number} of the host list, {quote_briefly(entry)}: {error}",
                hint="write one HOST or HOST:SLOTS per line",
            ) from None
    if not hosts:
        raise UsageError(
            "the host list is empty",
            hint="list at least one host; to stop the job, use `reknit stop`",
        )
    return hosts


def _add_host(hosts: dict[str, int], entry: str) -> None:
    host = entry
    colon = count = ""
    if entry.startswith("["):
        host, bracket, rest = entry[1:].partition("]")
        if not bracket:
            raise ValueError("missing closing bracket")
        extra, colon, count = rest.partition(":")
        if extra:
            raise ValueError("expected a colon and a number after the closing bracket")
    elif entry.count(":") == 1:
        host, colon, count = entry.partition(":")

    # The length is limited, because `int` rejects thousands of digits.
    slots = int(count) if re.fullmatch("[0-9]{1,100}", count) else 0
    if colon and not 0 < slots <= MAX_PROCESSES_PER_NODE:
        raise ValueError(
            f"invalid worker count {quote_briefly(count)} (expected 1 to {MAX_PROCESSES_PER_NODE})"
        )
    if ":" in host:
        try:
            host = str(ipaddress.IPv6Address(host))
        except ValueError:
            raise ValueError(f"invalid IPv6 address {quote_briefly(host)}") from None
    elif not re.fullmatch(_HOST_NAME, host):
        raise ValueError(f"invalid host name {quote_briefly(host)}")

    if host in hosts:
        raise ValueError(f"{host} is listed twice")
    if len(hosts) == MAX_LISTED_HOSTS:
        raise ValueError(f"there are more than {MAX_LISTED_HOSTS} hosts")
    hosts[host] = slots


class HostIndex:
    """An index of the host list's names and addresses, for finding the host of a node."""

    def __init__(self, hosts: Sequence[ListedHost]) -> None:
        self._by_name = {host.host: host for host in hosts}
        self._first_label: dict[str, list[ListedHost]] = {}
        for host in hosts:
            for address in host.addresses:
                self._by_name.setdefault(address, host)
            self._first_label.setdefault(host.host.partition(".")[0], []).append(host)

    def find(self, node: str, address: str, labels: Mapping[str, str]) -> ListedHost | None:
        """Return the entry that matches a node, or None if the node's host is not listed."""
        hostname = labels.get(HOSTNAME, "")
        for entry in (node, address, hostname):
            if entry and entry in self._by_name:
                return self._by_name[entry]
        for host in self._first_label.get(hostname.partition(".")[0], []):
            if _is_short_form(host.host, hostname):
                return host
        return None


def unresolved(
    hosts: Sequence[ListedHost], matches: Iterable[ListedHost | None]
) -> tuple[str, ...]:
    """Return the listed names that neither resolve to an address nor match a running node."""
    matched = {host.host for host in matches if host is not None}
    return tuple(host.host for host in hosts if not host.addresses and host.host not in matched)


def _is_short_form(a: str, b: str) -> bool:
    """Return whether one name is the unqualified form of the other, like `n7` of `n7.org`."""
    short, long = sorted((a.rstrip("."), b.rstrip(".")), key=len)
    return "." not in short and not short.isdecimal() and long.startswith(f"{short}.")
