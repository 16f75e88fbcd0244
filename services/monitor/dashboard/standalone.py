"""A process that serves the dashboard of one job from its event log, without the monitor service.

It raises no alerts. By default it reads the log once and disconnects from the broker. With `--live` it keeps
following the job.
"""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import sys
import time

from reknit.bus.bus import Bus, Received
from reknit.config.child_process_env import ENDPOINT, Endpoint, from_env
from reknit.config.resolve import from_environment
from reknit.config.settings import MonitorSettings
from reknit.events import AnyPulse
from reknit.runtime import log
from reknit.service_runner.service import run_process, told_of
from reknit.services.monitor.exporter import MetricsCollector
from reknit.services.monitor.state import View, up_to_date, with_event, with_pulse
from reknit.status.status import Status

from .auth import token_from
from .routes import Jobs, worker_output
from .server import application, serving

LIVE = "--live"


def main() -> None:
    """Serve until SIGTERM."""
    job, *flags = sys.argv[1:]
    run_process("page", _run(job, live=LIVE in flags))


async def _run(job: str, *, live: bool) -> None:
    log.setup("page")
    settings = from_environment(MonitorSettings, os.environ)
    ended = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    bus = await Bus.connect(from_env(ENDPOINT, Endpoint), source="page")
    views = {job: View(Status(job), ahead=bus.ahead)}

    def on_event(received: Received) -> None:
        told = told_of(received, time.monotonic(), live=False)
        views[job] = with_event(views[job], received.event, told)

    def on_pulse(_job: str, pulse: AnyPulse) -> None:
        views[job] = up_to_date(with_pulse(views[job], pulse, time.monotonic()))

    await bus.follow(on_event, job=job)
    if live:
        await bus.pulses(on_pulse, job=job)
    else:
        await bus.close()  # now the broker may go

    jobs = Jobs(
        views=lambda: views,
        clock=time.monotonic,
        token=token_from(settings.monitor_token_file),
        publish=bus.publish if live else None,
        output=functools.partial(worker_output, bus if live else None),
        live=live,
        secured=bool(from_env(ENDPOINT, Endpoint).key),
    )
    figures = MetricsCollector(jobs.views, jobs.clock)
    async with serving(application(jobs, figures, lambda: True), settings, lambda _address, _port: None):
        await ended.wait()
    await bus.close()


if __name__ == "__main__":
    main()
