"""The monitor process, which raises alerts and serves status requests and the dashboard."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import secrets
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

from reknit import telemetry
from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import UsageError
from reknit.bus.bus import Bus
from reknit.bus.service import (
    HistoryHooks,
    Runner,
    Service,
    run_process,
    run_service,
)
from reknit.config.child_process_env import ENDPOINT, Endpoint, from_env
from reknit.config.resolve import from_environment
from reknit.config.settings import MonitorSettings
from reknit.deploy.service_health import ServiceWatcher
from reknit.job.status.incidents import FAILURES
from reknit.job.status.json_report import report
from reknit.job.status.model import Status

from .dashboard.auth import load_policy
from .dashboard.routes import Jobs, worker_output
from .dashboard.server import application, serving
from .decide import QUIET_TICK, decide, is_restart_mode
from .exporter import MetricsCollector, ProcessStatsPoller
from .notifications.delivery import Notifier, recipients
from .notifications.formats import Notification
from .providers.provider import ProviderRequest
from .providers.provision import Provisioner
from .recovery_trace import RecoveryTrace
from .state import View, mark_abridged, with_history, with_services

_log = log.get("monitor")


def main() -> None:
    """Run the service until SIGTERM."""
    run_process("monitor", _run())


async def _run() -> None:
    settings = from_environment(MonitorSettings, os.environ)
    notifier = Notifier(recipients(settings))
    provisioner = Provisioner(settings)
    watcher = ServiceWatcher()
    instance_id = f"monitor-{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"

    async def act(bus: Bus, job: str, action: Any) -> None:
        if isinstance(action, ProviderRequest):
            provisioner.request(bus, action)
        elif isinstance(action, RecoveryTrace):
            _record_trace(job, action)
        else:
            assert isinstance(action, Notification)
            notifier.notify(action)

    @contextlib.asynccontextmanager
    async def run_background_tasks(bus: Bus, runner: Runner[View]) -> AsyncIterator[None]:
        await bus.serve("monitor", "status", _status_handler(runner))

        poller = ProcessStatsPoller()
        collector = MetricsCollector(
            lambda: runner.states, time.monotonic, poller, notifier.senders, watcher
        )
        async with (
            notifier.sending(),
            provisioner.tasks,
            Tasks() as tasks,
            _dashboard(bus, runner, collector, settings),
        ):
            tasks.start(poller.run(bus))
            tasks.start(watcher.run(bus))
            yield

    service = Service(
        name="monitor",
        about="raises alerts and serves the dashboard, metrics and job status",
        initial=lambda job: View(
            Status(job), has_provider=bool(provisioner), instance_id=instance_id
        ),
        decide=lambda view, item: decide(with_services(view, watcher.health), item),
        history=HistoryHooks(mark_abridged=mark_abridged, merge=with_history),
        tick=0.25,
        is_quiet=is_restart_mode,
        quiet_tick=QUIET_TICK,
        heartbeats=True,
        act=act,
        resources=run_background_tasks,
        span="alert",
    )
    await run_service(service)


def statuses(runner: Runner[View]) -> dict[str, Status]:
    """Return the current status of each job."""
    return {job: view.status for job, view in runner.states.items()}


def _status_handler(runner: Runner[View]) -> Callable[[bytes], Awaitable[bytes]]:
    async def handle(request: bytes) -> bytes:
        job = request.decode()
        if not runner.ready:
            raise UsageError(
                "the monitor is still replaying the event log", hint="try again in a moment"
            )
        status = statuses(runner).get(job)
        if status is None:
            reply = {"job": job, "state": "unknown", "known": sorted(runner.states)}
            return json.dumps(reply).encode()
        return json.dumps(report(status, time.monotonic())).encode()

    return handle


def _record_trace(job: str, trace: RecoveryTrace) -> None:
    """Record a root span for an incident, and a child span for each of its phases."""
    incident = trace.incident
    attributes: dict[str, telemetry.Value] = {
        "job": job,
        "kind": incident.kind,
        "cause": incident.cause,
    }
    if incident.node:
        attributes["node"] = incident.node
    if incident.repeated_steps is not None:
        attributes["repeated_steps"] = incident.repeated_steps

    error = incident.cause if incident.kind in FAILURES else ""
    start = _nanoseconds(trace.spans[0].start)
    end = _nanoseconds(trace.spans[-1].end)
    root = telemetry.Root(
        "recovery", at=start, error=error, attributes=attributes, named=trace.name
    )
    root.end(end)
    for span in trace.spans:
        telemetry.add(
            root.trace, f"recovery.{span.phase}", _nanoseconds(span.start), _nanoseconds(span.end)
        )


def _nanoseconds(seconds: float) -> int:
    return round(seconds * 1e9)


# ---------------------------------------------------------------------------------------- Dashboard


def _dashboard(
    bus: Bus, runner: Runner[View], collector: MetricsCollector, settings: MonitorSettings
) -> AbstractAsyncContextManager[None]:
    """Return a context manager that serves the dashboard, the metrics and the health probes."""
    jobs = Jobs(
        views=lambda: runner.states,
        clock=time.monotonic,
        publish=bus.publish,
        output=functools.partial(worker_output, bus),
    )
    policy, token_file = load_policy(settings, secured=bool(from_env(ENDPOINT, Endpoint).key))

    def on_listening(address: str, port: int) -> None:
        _log.info("serving the dashboard", url=address, token_file=str(token_file))
        runner.ping_fields.update(http=address, port=port, hostname=socket.gethostname())
        if token_file is not None:
            runner.ping_fields.update(token_file=str(token_file))

    return serving(
        application(jobs, collector, lambda: runner.ready and bus.connected, policy),
        settings,
        on_listening,
    )
