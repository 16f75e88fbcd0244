"""The Prometheus collector, and the polling of the services and brokers whose statistics it exports."""

from __future__ import annotations

import asyncio
import importlib.metadata
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from reknit.bus.bus import Bus
from reknit.runtime import log
from reknit.runtime.errors import ReknitError

from .metrics import MetricSet, Process, add_brokers, add_job, add_nodes, add_processes, processes_of, services_in
from .notifications.delivery import Sender
from .state import View

_log = log.get("monitor")
ASK_EVERY = 10.0
ANSWER = 0.5  # seconds that they have


class ProcessStatsPoller:
    """Their answers; while a broker is away those that it gave last."""

    def __init__(self) -> None:
        self.services: list[Process] = []
        self.brokers: list[dict[str, Any]] = []

    async def ask_on(self, bus: Bus) -> None:
        """Ask them again and again, until it is cancelled."""
        while True:
            try:
                self.services = services_in((await bus.micro.ask(ANSWER, "STATS")).values())
                self.brokers = await bus.brokers(ANSWER)
            except ReknitError:
                pass  # it is asked again
            except Exception as error:  # noqa: BLE001 - one odd answer must not end all further figures
                _log.warning("an answer about processes could not be read", error=repr(error))
            await asyncio.sleep(ASK_EVERY)


class MetricsCollector(Collector):
    """All that one monitor knows.

    Args:
        views: the present view of each job.
        clock: monotonic seconds.
        others: services and brokers, as they answered last.
        senders: who is told of alerts.
    """

    def __init__(
        self,
        views: Callable[[], Mapping[str, View]],
        clock: Callable[[], float],
        others: ProcessStatsPoller | None = None,
        senders: Sequence[Sender] = (),
    ) -> None:
        self._views = views
        self._others = others or ProcessStatsPoller()
        self._senders = senders
        self._clock = clock

    def collect(self) -> Iterator[Metric]:
        """Yield one family after another."""
        sheet, now = MetricSet(), self._clock()
        about = "1, with the version of the monitor."
        sheet.gauge("build_info", 1, about, version=importlib.metadata.version("reknit"))
        for job, view in self._views().items():
            add_job(sheet, job, view, now)
            add_nodes(sheet, job, view.status)
            add_processes(sheet, job, processes_of(view.status))
        add_processes(sheet, "", self._others.services)
        add_brokers(sheet, self._others.brokers)
        for sender in self._senders:
            for outcome, count in (("sent", sender.sent), ("dropped", sender.dropped)):
                sheet.counter("notifications", count, "Alerts told to people.", to=sender.to, outcome=outcome)
        yield from sheet

    def page(self, accept: str) -> tuple[bytes, str]:
        """Return the text that a scrape gets, and its type: OpenMetrics if `accept` has it, else Prometheus' own."""
        registry = CollectorRegistry()
        registry.register(self)
        encoder, kind = choose_encoder(accept)
        return encoder(registry), kind
