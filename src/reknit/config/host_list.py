"""Parses the host list of `--discover`, and matches nodes to its entries. All functions are pure.

Each line is `host` or `host:slots`, as in the output of Horovod's discovery scripts. `reknit.config.host_discovery`
reads the list and resolves the names in it.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping, Sequence

from reknit.events import ListedHost
from reknit.runtime.errors import UsageError

from .labels import HOSTNAME

MOST_HOSTS = 10_000
MOST_SLOTS = 1024
_NAME = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,252}[A-Za-z0-9_])?\.?")


def parse(text: str) -> dict[str, int]:
    """Read a list of hosts: host -> workers it shall have, 0: as many as it would have anyway.

    Empty lines and what stands behind `#` are not read. An IPv6 address with a number of workers stands in brackets:
    `[fd00::7]:4`. A list with a bad line is not used in part, as hosts that are missing from it would be drained: the
    UsageError names the line. Nor is one that is empty, which is more likely a failure of whatever makes it.
    """
    hosts: dict[str, int] = {}
    for number, line in enumerate(text.splitlines(), 1):
        said = line.partition("#")[0].strip()
        if not said:
            continue
        host, slots = _line(said, number)
        if host in hosts:
            raise _bad(number, said, f"{host} is there twice")
        hosts[host] = slots
        if len(hosts) > MOST_HOSTS:
            raise _bad(number, said, f"there are more than {MOST_HOSTS} hosts")
    if not hosts:
        raise UsageError("the list of hosts is empty", hint="`reknit stop` ends a job; a list names at least one host")
    return hosts


def _line(said: str, number: int) -> tuple[str, int]:
    host, slots = said, ""
    if said.startswith("["):
        host, closed, rest = said[1:].partition("]")
        if not closed:
            raise _bad(number, said, "the bracket is not closed")
        if rest and not rest.startswith(":"):
            raise _bad(number, said, "a colon and a number stand behind the bracket")
        slots = rest[1:]
        counted = bool(rest)
    elif said.count(":") == 1:
        host, _, slots = said.partition(":")
        counted = True
    else:
        counted = False
    if counted and not (slots.isascii() and slots.isdecimal() and 0 < int(slots) <= MOST_SLOTS):
        raise _bad(number, said, f"{slots!r} is no number of workers (1 to {MOST_SLOTS})")
    if ":" in host:
        try:
            host = str(ipaddress.IPv6Address(host))
        except ValueError:
            raise _bad(number, said, f"{host!r} is no IPv6 address") from None
    elif not _NAME.fullmatch(host):
        raise _bad(number, said, f"{host!r} is no name of a host")
    return host, int(slots) if slots else 0


def _bad(number: int, said: str, why: str) -> UsageError:
    shown = said if len(said) <= 80 else said[:79] + "…"
    return UsageError(
        f"line {number} of the list of hosts, {shown!r}: {why}", hint="write one HOST or HOST:SLOTS a line"
    )


class Listed:
    """A list of hosts, by all that a host may be called; made once for a list, asked for each node."""

    def __init__(self, hosts: Sequence[ListedHost]) -> None:
        self._called: dict[str, ListedHost] = {}
        self._first_label: dict[str, list[ListedHost]] = {}
        for host in hosts:
            self._called.setdefault(host.host, host)
        for host in hosts:
            for address in host.addresses:
                self._called.setdefault(address, host)
            self._first_label.setdefault(host.host.partition(".")[0], []).append(host)

    def find(self, node: str, address: str, labels: Mapping[str, str]) -> ListedHost | None:
        """Return the listed host that a node is on, None if it is on none of them."""
        own = labels.get(HOSTNAME, "")
        for said in (node, address, own):
            if said and said in self._called:
                return self._called[said]
        alike = self._first_label.get(own.partition(".")[0], []) if own else []
        return next((host for host in alike if _same_but_for_the_domain(host.host, own)), None)


def unresolved(hosts: Sequence[ListedHost], found: Iterable[ListedHost | None]) -> tuple[str, ...]:
    """Return listed hosts of which nobody can tell whether a node is on them: no address, and no node of that name."""
    known = {host.host for host in found if host is not None}
    return tuple(h.host for h in hosts if not h.addresses and h.host not in known)


def _same_but_for_the_domain(a: str, b: str) -> bool:
    """`n7` and `n7.example.org`: one of them says no domain. Names of digits are no names, but parts of an address."""
    short, long = sorted((a.rstrip("."), b.rstrip(".")), key=len)
    return "." not in short and not short.isdecimal() and long.startswith(f"{short}.")
