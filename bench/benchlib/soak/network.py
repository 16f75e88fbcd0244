"""Network faults between simulated hosts.

Overlapping faults are counted, so that one does not heal another.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from harness.hosts import Host, Hosts


class Network:
    """Drops packets between hosts."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self._active: Counter[object] = Counter()

    def isolated(self, host: Host) -> contextlib.AbstractContextManager[None]:
        """Return a context in which all packets from and to a host are dropped."""
        return self._counted(
            host, lambda: self._hosts.link_down(host), lambda: self._hosts.link_up(host)
        )

    @contextlib.contextmanager
    def dropping(self, directions: Iterable[tuple[Host, Host]]) -> Iterator[None]:
        """Drop the packets from each sender to its receiver for the duration of the context."""
        with contextlib.ExitStack() as stack:
            for sender, receiver in directions:
                stack.enter_context(self._dropping(sender, receiver))
            yield

    def _dropping(self, sender: Host, receiver: Host) -> contextlib.AbstractContextManager[None]:
        return self._counted(
            (sender, receiver),
            lambda: self._hosts.lose(sender, receiver),
            lambda: self._hosts.deliver(sender, receiver),
        )

    @contextlib.contextmanager
    def _counted(
        self, key: object, inject: Callable[[], object], heal: Callable[[], object]
    ) -> Iterator[None]:
        inject()
        self._active[key] += 1
        try:
            yield
        finally:
            self._active[key] -= 1
            if not self._active[key]:
                heal()
