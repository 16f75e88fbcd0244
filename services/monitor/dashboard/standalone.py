"""A process that serves the dashboard of one job without the monitor service, and raises no alerts.

With the arguments `JOB --live`, it follows the job. With `JOB [NODE ...]`, it reads the event log
once, and treats the launchers of those nodes as exited.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time

from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit.bus.bus import Bus, Received
from reknit.bus.service import run_process, to_reducer_input
from reknit.config.child_process_env import ENDPOINT, Endpoint, from_env
from reknit.config.resolve import from_environment
from reknit.config.settings import MonitorSettings
from reknit.deploy.service_health import ServiceWatcher
from reknit.job.status.model import Status
from reknit.services.monitor.metrics import Sources
from reknit.services.monitor.state import View

from .server import serving


async def _run(job: str, *arguments: str) -> None:
    log.setup("dashboard")
    settings = from_environment(MonitorSettings, os.environ)
    stopped = asyncio.Event()
    for number in signal.SIGTERM, signal.SIGINT:
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    bus = await Bus.connect(from_env(ENDPOINT, Endpoint), source="dashboard")
    watcher = ServiceWatcher()
    views: dict[str, View] = {}

    def start_log() -> None:
        views[job] = View(Status(job))
        views[job].clock_offset = bus.clock_offset

    def on_event(received: Received) -> None:
        views[job].apply(received.event, to_reducer_input(received, time.monotonic(), live=False))

    def current_views() -> dict[str, View]:
        views[job].status.services = watcher.health
        return views

    start_log()
    bus.add_new_log_callback(start_log)
    await bus.follow(on_event, job=job)
    is_live = arguments == ("--live",)
    async with Tasks() as tasks:
        if is_live:
            await bus.subscribe_heartbeats(
                lambda _, heartbeat: views[job].apply_heartbeat(heartbeat, time.monotonic()),
                job=job,
            )
            tasks.start(watcher.run(bus))
        else:
            await bus.close()  # The broker can now be stopped.
            views[job].status.mark_launchers_exited(arguments)
        sources = Sources(current_views, bus if is_live else None, watcher)
        async with serving(sources, settings, {}, secured=bool(bus.endpoint.key)):
            await stopped.wait()
    await bus.close()


if __name__ == "__main__":
    run_process("dashboard", _run(*sys.argv[1:]))
