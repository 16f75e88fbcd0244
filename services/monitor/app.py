"""The process: the reducer on the bus, the sinks of its alerts, the status answer and the page."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import secrets
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any

from reknit.bus.bus import Bus
from reknit.config.child_process_env import ENDPOINT, Endpoint, from_env
from reknit.config.resolve import from_environment
from reknit.config.settings import MonitorSettings
from reknit.runtime import log
from reknit.runtime.background_tasks import Tasks
from reknit.runtime.errors import UsageError
from reknit.service_runner.service import Runner, Service, run_process, run_service
from reknit.status.json_report import report
from reknit.status.status import Status

from .dashboard.auth import token_from
from .dashboard.routes import Jobs, worker_output
from .dashboard.server import application, serving
from .decide import decide
from .exporter import MetricsCollector, ProcessStatsPoller
from .notifications import notification
from .notifications.delivery import Notifier, recipients
from .notifications.notification import Notification
from .providers.provider import Wanted
from .providers.provision import Provision
from .state import View

_log = log.get("monitor")


def main() -> None:
    """Run the service until SIGTERM."""
    run_process("monitor", _run())


async def _run() -> None:
    settings = from_environment(MonitorSettings, os.environ)
    notifier = Notifier(recipients(settings))
    provision = Provision(settings)
    me = f"monitor-{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"

    async def act(bus: Bus, _job: str, action: Any) -> None:
        if isinstance(action, Wanted):
            provision.begin(bus, action)
        else:
            assert isinstance(action, Notification)
            notifier.tell(action)

    @contextlib.asynccontextmanager
    async def beside(bus: Bus, runner: Runner[View]) -> AsyncIterator[None]:
        await bus.serve("monitor", "status", _status_answer(runner))

        def raised() -> Iterator[Notification]:
            for status in statuses(runner).values():
                yield from notification.active_notifications(status, time.monotonic() + bus.ahead)

        others = ProcessStatsPoller()
        figures = MetricsCollector(lambda: runner.states, time.monotonic, others, notifier.senders)
        async with notifier.sending(raised), provision.tasks, Tasks() as tasks, _page(bus, runner, figures, settings):
            tasks.start(others.ask_on(bus))
            yield

    service = Service(
        name="monitor",
        about="raises alerts; serves the page, metrics and the state of jobs",
        initial=lambda job: View(Status(job), provides=bool(provision), me=me),
        decide=decide,
        tick=0.25,
        pulses=True,
        act=act,
        beside=beside,
        span="alert",
    )
    await run_service(service)


def statuses(runner: Runner[View]) -> dict[str, Status]:
    """Return the present status of each job."""
    return {job: view.status for job, view in runner.states.items()}


def _status_answer(runner: Runner[View]) -> Any:
    async def answer(question: bytes) -> bytes:
        job = question.decode()
        if not runner.ready:
            raise UsageError("the monitor is still reading the log", hint="ask again in a moment")
        status = statuses(runner).get(job)
        if status is None:
            return json.dumps({"job": job, "state": "unknown", "known": sorted(runner.states)}).encode()
        return json.dumps(report(status, time.monotonic())).encode()

    return answer


# -- the page ----------------------------------------------------------------------------------------------------------


def _token(file: str) -> str:
    """Return the token for actions; without one the page only shows, and alerts go on."""
    try:
        return token_from(file)
    except UsageError as error:
        _log.error("the page only shows", reason=str(error), hint=error.hint)
        return ""


def _page(
    bus: Bus, runner: Runner[View], figures: MetricsCollector, settings: MonitorSettings
) -> AbstractAsyncContextManager[None]:
    """Serve the page, the metrics and the probes while inside."""
    jobs = Jobs(
        views=lambda: runner.states,
        clock=time.monotonic,
        token=_token(settings.monitor_token_file),
        publish=bus.publish,
        output=functools.partial(worker_output, bus),
        secured=bool(from_env(ENDPOINT, Endpoint).key),
    )

    def listens(address: str, port: int) -> None:
        runner.about.update(http=address, port=port, token_file=settings.monitor_token_file)

    return serving(application(jobs, figures, lambda: runner.ready and bus.connected), settings, listens)
