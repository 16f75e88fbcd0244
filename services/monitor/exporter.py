"""The Prometheus collector, and the polling of services and brokers for their statistics."""

from __future__ import annotations

import asyncio
import importlib.metadata
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from reknit._utils import log
from reknit._utils.errors import ReknitError
from reknit.bus.bus import Bus
from reknit.deploy.service_health import ServiceWatcher

from .metrics import (
    MetricSet,
    Process,
    add_brokers,
    add_job,
    add_nodes,
    add_processes,
    processes_of,
    services_in,
)
from .notifications.delivery import Sender
from .state import View

_log = log.get("monitor")
POLL_INTERVAL = 10.0
REPLY_TIMEOUT = 0.5  # Seconds to wait for the replies of services and brokers.


class ProcessStatsPoller:
    """Polls services and brokers, and keeps their latest statistics while the broker is down."""

    def __init__(self) -> None:
        self.services: list[Process] = []
        self.brokers: list[dict[str, Any]] = []

    async def run(self, bus: Bus) -> None:
        """Request the statistics periodically, until the task is canceled."""
        while True:
            try:
                self.services = services_in(
                    (await bus.discover_services(REPLY_TIMEOUT, "STATS")).values()
                )
                self.brokers = await bus.broker_statistics(REPLY_TIMEOUT)
            except ReknitError:
                pass  # The next iteration retries.
            except Exception as error:  # noqa: BLE001 - One malformed reply must not stop the polling.
                _log.warning("failed to parse process statistics", error=repr(error))
            await asyncio.sleep(POLL_INTERVAL)


class MetricsCollector(Collector):
    """A Prometheus collector for the jobs, processes and brokers that a monitor observes.

    Args:
        views: Returns the current state of each job.
        clock: Returns the monotonic time in seconds.
        poller: Provides the latest statistics of services and brokers.
        senders: The notification senders, whose deliveries are counted.
        watcher: Provides the health of the services.
    """

    def __init__(
        self,
        views: Callable[[], Mapping[str, View]],
        clock: Callable[[], float],
        poller: ProcessStatsPoller | None = None,
        senders: Sequence[Sender] = (),
        watcher: ServiceWatcher | None = None,
    ) -> None:
        self._views = views
        self._poller = poller or ProcessStatsPoller()
        self._senders = senders
        self._clock = clock
        self._watcher = watcher or ServiceWatcher()

    def collect(self) -> Iterator[Metric]:
        """Yield the Prometheus metric families of all jobs, processes and brokers."""
        samples = MetricSet()
        now = self._clock()
        help_text = "Always 1. The version label holds the monitor's version."
        samples.gauge("build_info", 1, help_text, version=importlib.metadata.version("reknit"))
        for job, view in self._views().items():
            add_job(samples, job, view, now)
            add_nodes(samples, job, view.status)
            add_processes(samples, job, processes_of(view.status))
        for name, is_up in self._watcher.health.items():
            help_text = "1 if a service replies, 0 if it has not replied for about 20 seconds."
            samples.gauge("service_up", is_up, help_text, service=name)
        add_processes(samples, "", self._poller.services)
        add_brokers(samples, self._poller.brokers)
        for sender in self._senders:
            for outcome, count in (("sent", sender.sent), ("dropped", sender.dropped)):
                samples.counter(
                    "notifications",
                    count,
                    "Alert notifications, by outcome.",
                    to=sender.recipient,
                    outcome=outcome,
                )
        yield from samples

    def render(self, accept: str) -> tuple[bytes, str]:
        """Return the body and content type of a scrape, in the format that `accept` selects."""
        registry = CollectorRegistry()
        registry.register(self)
        encoder, content_type = choose_encoder(accept)
        return encoder(registry), content_type
