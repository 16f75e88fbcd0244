"""The hosts that shall take part, read where `--discover` says so and told to the job when they change."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from reknit.bus.bus import Bus
from reknit.config.host_discovery import Source, Watch, read
from reknit.events import HostsListed, ListedHost

from .observer import Observer

Say = Callable[[str, bool], None]
Known = Sequence[ListedHost]


class HostReader:
    """Reads a list again and again; what is new in it goes to the log.

    Each node that has the list reads it. So that nodes which see different lists do not contradict each other for ever,
    one tells it only when its own has changed, or when it begins and the log holds another one.
    """

    def __init__(self, where: Source, *, every: float, say: Say) -> None:
        """Prepare."""
        self._source = where
        self._every = every
        self._say = say

    async def check(self) -> None:
        """See that the list can be read, before anything is started."""
        await read(self._source)

    async def tell(self, bus: Bus, seen: Observer, own: str) -> None:
        """Read and tell until cancelled; `own`: this node's address as others reach it."""
        watch = Watch(self._source, own=own)
        first = True
        while True:
            try:
                hosts = await watch.look()
            except Exception as error:  # noqa: BLE001 - a list that is not read any more would go unnoticed
                hosts = None
                self._say(f"hosts: {self._source} was not read: {type(error).__name__}: {error}", True)
            for text in watch.news():
                self._say(f"hosts: {text}", True)
            if hosts is not None and not (first and _same(hosts, seen.status.hosts)):
                event = HostsListed(run=seen.spec.run, hosts=hosts, source=f"{self._source} on {seen.node}")
                bus.post(seen.status.job, event)
            first = first and hosts is None
            await asyncio.sleep(self._every)


def _same(hosts: Known, others: Known) -> bool:
    return {h.host: h.slots for h in hosts} == {h.host: h.slots for h in others}
