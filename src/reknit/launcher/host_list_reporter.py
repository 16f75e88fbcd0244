"""Reads the host list of `--discover` periodically, and publishes its changes to the job."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from reknit.bus.bus import Bus
from reknit.config.host_discovery import HostListWatcher, Source, read
from reknit.events import HostsListed, ListedHost

from .observer import Observer

_POLL_INTERVAL = 2.0  # Seconds between reads of the host list.

Notify = Callable[[str, bool], None]
Known = Sequence[ListedHost]


class HostReader:
    """Polls a host list and publishes changes to the event log.

    Every node with `--discover` reads the list. A node publishes only when its own list changes, or
    at startup if the event log has a different list. Nodes that see different lists therefore do
    not overwrite each other forever.
    """

    def __init__(self, where: Source, *, notify: Notify) -> None:
        self._source = where
        self._notify = notify

    async def check(self) -> None:
        """Read the `--discover` host list once, so that an error is raised before any process is started."""
        await read(self._source)

    async def run(self, bus: Bus, observer: Observer, own: str) -> None:
        """Poll the `--discover` host list and publish its changes until canceled.

        `own` is the address at which other nodes can reach this node.
        """
        watch = HostListWatcher(self._source, own=own)
        first = True
        while True:
            try:
                hosts = await watch.poll()
            except Exception as error:  # noqa: BLE001 - polling must continue and report the error
                hosts = None
                self._notify(
                    f"failed to read the host list {self._source}: {type(error).__name__}: {error}",
                    True,
                )
            for text in watch.take_messages():
                self._notify(f"hosts: {text}", True)
            if hosts is not None and not (first and _same(hosts, observer.status.hosts)):
                event = HostsListed(
                    run=observer.spec.run, hosts=hosts, source=f"{self._source} on {observer.node}"
                )
                bus.post(observer.status.job, event)
            first = first and hosts is None
            await asyncio.sleep(_POLL_INTERVAL)


def _same(hosts: Known, others: Known) -> bool:
    return {h.host: h.slots for h in hosts} == {h.host: h.slots for h in others}
