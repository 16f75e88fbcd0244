"""Reads the host list of `--discover` periodically, and publishes its changes to the job."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from reknit.bus.bus import Bus
from reknit.config.host_discovery import HostSource
from reknit.deploy.control_plane import Notify
from reknit.events import HostsListed, ListedHost

from .host_list_watcher import HostListWatcher, read
from .observer import RunObserver

_POLL_INTERVAL = 2.0  # Seconds between reads of the host list.


class HostListReporter:
    """Polls a host list and publishes changes to the event log.

    Every node with `--discover` reads the list. A node publishes only when its own list changes, or
    at startup if the event log has a different list. Nodes that see different lists therefore do
    not overwrite each other forever.
    """

    def __init__(self, source: HostSource, *, notify: Notify) -> None:
        self._source = source
        self._notify = notify

    async def check(self) -> None:
        """Read the host list once, so that an error is raised before any process is started."""
        await read(self._source)

    async def run(self, bus: Bus, observer: RunObserver, own_address: str) -> None:
        """Poll the host list and publish its changes until canceled.

        `own_address` is the address at which other nodes can reach this node.
        """
        watcher = HostListWatcher(self._source, own_address=own_address)
        is_first_list = True
        while True:
            try:
                hosts = await watcher.poll()
            except Exception as error:  # noqa: BLE001 - polling must continue and report the error
                hosts = None
                self._notify(
                    f"failed to read the host list {self._source}: {type(error).__name__}: {error}",
                    warning=True,
                )
            for text in watcher.take_messages():
                self._notify(f"hosts: {text}", warning=True)

            if hosts is not None:
                is_published = is_first_list and _slots(hosts) == _slots(observer.status.hosts)
                if not is_published:
                    source = f"{self._source} on {observer.node}"
                    event = HostsListed(run=observer.spec.run, hosts=hosts, source=source)
                    bus.post(observer.status.job, event)
                is_first_list = False
            await asyncio.sleep(_POLL_INTERVAL)


def _slots(hosts: Sequence[ListedHost]) -> dict[str, int]:
    return {entry.host: entry.slots for entry in hosts}
