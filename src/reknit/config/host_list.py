"""Parses the host list of `--discover`, and matches nodes to its entries. All functions are pure.

Each line is `host` or `host:slots`, as in the output of Horovod's discovery scripts.
`reknit.launcher.host_list_watcher` reads the list and resolves the names in it.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping, Sequence

from reknit._utils.errors import UsageError
from reknit.events import ListedHost

from .labels import HOSTNAME

MAX_HOSTS = 10_000
MAX_SLOTS = 1024
_NAME = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,252}[A-Za-z0-9_])?\.?")


def parse(text: str) -> dict[str, int]:
    """Parse a host list, and map each host to its worker count, or to 0 if none is given.

    Blank lines and `#` comments are ignored. An IPv6 address with a count needs brackets:
    `[fd00::7]:4`.

    Raises:
        UsageError: If any line is invalid or the list is empty. A partial list is never returned,
            because the missing hosts would be drained.
    """
    hosts: dict[str, int] = {}
    for number, line in enumerate(text.splitlines(), 1):
        entry = line.partition("#")[0].strip()
        if not entry:
            continue
        host, slots = _parse_line(entry, number)
        if host in hosts:
            raise _line_error(number, entry, f"{host} is listed twice")
        hosts[host] = slots
        if len(hosts) > MAX_HOSTS:
            raise _line_error(number, entry, f"there are more than {MAX_HOSTS} hosts")
    if not hosts:
        raise UsageError(
            "the host list is empty",
            hint="list at least one host; to stop the job, use `reknit stop`",
        )
    return hosts


def _parse_line(entry: str, number: int) -> tuple[str, int]:
    host = entry
    slots = 0
    if entry.startswith("["):
        host, closed, rest = entry[1:].partition("]")
        if not closed:
            raise _line_error(number, entry, "missing closing bracket")
        if rest and not rest.startswith(":"):
            raise _line_error(
                number, entry, "expected a colon and a number after the closing bracket"
            )
        if rest:
            slots = _parse_slots(rest.removeprefix(":"), entry, number)
    elif entry.count(":") == 1:
        host, _, count = entry.partition(":")
        slots = _parse_slots(count, entry, number)

    if ":" in host:
        try:
            host = str(ipaddress.IPv6Address(host))
        except ValueError:
            raise _line_error(number, entry, f"invalid IPv6 address {host!r}") from None
    elif not _NAME.fullmatch(host):
        raise _line_error(number, entry, f"invalid host name {host!r}")
    return host, slots


def _parse_slots(count: str, entry: str, number: int) -> int:
    # The length is limited, because `int` raises `ValueError` for thousands of digits.
    if not re.fullmatch("[0-9]{1,100}", count) or not 0 < int(count) <= MAX_SLOTS:
        raise _line_error(
            number, entry, f"invalid worker count {count!r} (expected 1 to {MAX_SLOTS})"
        )
    return int(count)


def _line_error(number: int, entry: str, reason: str) -> UsageError:
    shown = entry if len(entry) <= 80 else entry[:79] + "…"
    return UsageError(
        f"line {number} of the host list, {shown!r}: {reason}",
        hint="write one HOST or HOST:SLOTS per line",
    )


class HostIndex:
    """An index of the host list by name and address, for finding the host of a node."""

    def __init__(self, hosts: Sequence[ListedHost]) -> None:
        self._by_name: dict[str, ListedHost] = {}
        self._first_label: dict[str, list[ListedHost]] = {}
        for host in hosts:
            self._by_name.setdefault(host.host, host)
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
