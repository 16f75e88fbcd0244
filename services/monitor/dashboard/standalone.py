"""A process that serves the dashboard of one job without the monitor service, and raises no alerts.

It follows the job's event log, or reads it once. The stored history supplies what has happened
under earlier brokers, and replaces the event log while no broker is reachable.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time

from reknit._utils import log
from reknit._utils.background_tasks import Tasks, wait_for_event
from reknit._utils.errors import ReknitError
from reknit.bus.bus import Bus, Received
from reknit.bus.service import run_process, to_reducer_input
from reknit.config.child_process_env import DASHBOARD, DashboardContext, from_env
from reknit.config.resolve import from_environment
from reknit.config.settings import MonitorSettings
from reknit.deploy.history_reader import HistoryReader
from reknit.deploy.service_health import ServiceWatcher
from reknit.job.status.history_limits import MAX_INTERVAL, MIN_INTERVAL
from reknit.job.status.model import Status
from reknit.services.monitor.history import History
from reknit.services.monitor.metrics import Sources
from reknit.services.monitor.state import StoredView, View

from .server import serving

_FIRST_READ_TIMEOUT = 5.0  # The event log is worth showing even if the storage is down.


class _Job:
    """The view of the current event log, and the latest stored history."""

    def __init__(self, context: DashboardContext) -> None:
        self.bus: Bus | None = None  # Set if the job's events can still arrive.
        self.watcher = ServiceWatcher()
        self.view = View(Status(context.job))
        self.has_tried_storage = asyncio.Event()
        self._context = context
        self._stored: StoredView | None = None

    async def read_log(self, bus: Bus) -> None:
        def start_log() -> None:
            self.view = View(Status(self._context.job))
            self.view.clock_offset = bus.clock_offset

        def on_event(received: Received) -> None:
            item = to_reducer_input(received, time.monotonic(), live=False)
            self.view.apply(received.event, item)

        start_log()
        bus.add_new_log_callback(start_log)
        await bus.follow(on_event, job=self._context.job)
        if self._context.is_live:
            self.bus = bus
            await bus.subscribe_heartbeats(
                lambda _, heartbeat: self.view.apply_heartbeat(heartbeat, time.monotonic()),
                job=self._context.job,
            )
        else:
            await bus.close()  # The broker can now be stopped.
            self.view.status.mark_launchers_exited(self._context.exited_nodes)

    @property
    def _has_log(self) -> bool:
        is_outdated = self.bus is not None and not self.bus.connected
        return self.view.status.spec is not None and not is_outdated

    async def follow_history(self, checkpoint_dir: str) -> None:
        context = self._context
        reader = HistoryReader(checkpoint_dir, context.job, context.secrets)
        reader.is_alive = context.is_live
        read_at = 0.0
        while True:
            # The event log has everything but the curves of restart mode since its own start.
            is_urgent = not (self._has_log and self.view.earlier)
            if is_urgent or time.monotonic() - read_at > MAX_INTERVAL / 2:
                read_at = time.monotonic()
                with contextlib.suppress(ReknitError):  # The storage may return.
                    if not self._has_log:
                        await reader.check_leases()
                    if await reader.read():
                        self._stored = _stored_view(reader)
            self.has_tried_storage.set()
            if self._has_log and not context.is_live:
                return
            await asyncio.sleep(MIN_INTERVAL)

    def views(self) -> dict[str, View]:
        view, stored = self.view, self._stored.stored if self._stored else None
        view.status.services = self.watcher.health
        if stored and stored is not view.earlier and view.continues(stored):
            view.continue_history(stored)
        return {view.job: view}

    def replacement(self) -> StoredView | None:
        return None if self._has_log else self._stored


def _stored_view(reader: HistoryReader) -> StoredView:
    stored, history = reader.history, History()
    history.prepend(stored.charts, stored.run)
    history.checkpoints = stored.charts.checkpoints
    return StoredView(
        stored, reader.status(), reader.report(), reader.nodes(), history, reader.describe_gaps()
    )


async def _run() -> None:
    log.setup("dashboard")
    context = from_env(DASHBOARD, DashboardContext)
    settings = from_environment(MonitorSettings, os.environ)
    stopped = asyncio.Event()
    for number in signal.SIGTERM, signal.SIGINT:
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)

    job = _Job(context)
    async with contextlib.AsyncExitStack() as stack:
        if context.endpoint:
            bus = await Bus.connect(context.endpoint, source="dashboard")
            stack.push_async_callback(bus.close)
            await job.read_log(bus)
        tasks = await stack.enter_async_context(Tasks())
        if job.bus:
            tasks.start(job.watcher.run(job.bus))
        spec = job.view.status.spec
        directory = context.checkpoint_dir or (spec.checkpoint_dir if spec else "")
        if directory and (spec is None or spec.has_stored_history):
            tasks.start(job.follow_history(directory))
            await wait_for_event(job.has_tried_storage, _FIRST_READ_TIMEOUT)
        sources = Sources(job.views, job.bus, job.watcher, replacement=job.replacement)
        is_secured = bool(context.endpoint and context.endpoint.key)
        async with serving(sources, settings, {}, secured=is_secured):
            await stopped.wait()


if __name__ == "__main__":
    run_process("dashboard", _run())
