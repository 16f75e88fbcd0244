"""A process that serves the dashboard of one job from its event log, without the monitor service.

It raises no alerts. By default it reads the log once and disconnects from the broker, and the
arguments after the job's name are the nodes whose launchers are known to have exited. With `--live`
it keeps following the job.
"""

from __future__ import annotations

import asyncio
import functools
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
from reknit.events import AnyHeartbeat
from reknit.job.status.model import Status
from reknit.services.monitor.exporter import MetricsCollector
from reknit.services.monitor.state import (
    View,
    flush_heartbeats,
    with_event,
    with_heartbeat,
    with_services,
)

from .auth import load_policy
from .routes import Jobs, worker_output
from .server import application, serving

LIVE = "--live"


def main() -> None:
    """Serve the dashboard until SIGTERM or SIGINT."""
    job, *arguments = sys.argv[1:]
    live = arguments == [LIVE]
    exited = [] if live else arguments
    run_process("dashboard", _run(job, exited, live=live))


async def _run(job: str, exited: list[str], *, live: bool) -> None:
    log.setup("dashboard")
    settings = from_environment(MonitorSettings, os.environ)
    stopped = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    bus = await Bus.connect(from_env(ENDPOINT, Endpoint), source="dashboard")
    views = {job: View(Status(job), clock_offset=bus.clock_offset)}

    def on_event(received: Received) -> None:
        reducer_input = to_reducer_input(received, time.monotonic(), live=False)
        views[job] = with_event(views[job], received.event, reducer_input)

    def on_heartbeat(_job: str, heartbeat: AnyHeartbeat) -> None:
        views[job] = flush_heartbeats(with_heartbeat(views[job], heartbeat, time.monotonic()))

    bus.add_new_log_callback(
        lambda: views.update({job: View(Status(job), clock_offset=bus.clock_offset)})
    )
    await bus.follow(on_event, job=job)
    if live:
        await bus.subscribe_heartbeats(on_heartbeat, job=job)
    else:
        await bus.close()  # Disconnect so that the broker can be stopped.
        views[job].status.mark_launchers_exited(exited)

    connected_bus = bus if live else None
    publish = bus.publish if live else None
    watcher = ServiceWatcher()
    jobs = Jobs(
        views=lambda: {job: with_services(views[job], watcher.health)},
        clock=time.monotonic,
        publish=publish,
        output=functools.partial(worker_output, connected_bus),
        live=live,
    )
    policy, _ = load_policy(settings, secured=bool(from_env(ENDPOINT, Endpoint).key))
    collector = MetricsCollector(jobs.views, jobs.clock, watcher=watcher)
    app = application(jobs, collector, ready=lambda: True, policy=policy)
    async with serving(app, settings, on_listening=lambda _address, _port: None), Tasks() as tasks:
        if live:
            tasks.start(watcher.run(bus))
        await stopped.wait()
    await bus.close()


if __name__ == "__main__":
    main()
