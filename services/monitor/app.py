"""The monitor process, which connects `decide` to the broker, the recipients and the dashboard."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from reknit import telemetry
from reknit._utils import state_files
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import ReknitError
from reknit.bus.bus import Bus
from reknit.bus.reducer_types import Decision, ReducerInput
from reknit.bus.service import JOB, HistoryHooks, Runner, Service, run_process, run_service
from reknit.config.home import write_private
from reknit.config.resolve import JOB_SECRET, MONITOR_PORT_FILE, from_environment
from reknit.config.settings import MonitorSettings
from reknit.deploy.service_health import UNDELIVERED_FILE, ServiceWatcher
from reknit.events import Event
from reknit.job.status.incidents import FAILURES
from reknit.job.status.model import Status

from .alerting import Notification
from .autoscaler import ProviderRequest
from .dashboard.server import serving
from .decide import RecoveryTrace, decide
from .history_keeper import HistoryKeeper
from .metrics import Sources
from .notifications import Sender, notify, recipients
from .providers import create_provider, scale_nodes
from .rules.deliveries import failed_deliveries
from .state import View

# The spans of the agents and the workers show these phases in more detail.
_OMITTED_PHASES = {"restart": ("stopping",), "ring": ("stopping", "detection", "restoring")}
_LAST_REPORT_TIMEOUT = 1.0


def main() -> None:
    """Run the service until SIGTERM."""
    run_process("monitor", _run())


async def _run() -> None:
    job_secret = os.environ.pop(JOB_SECRET, "")  # Alert commands must not inherit it.
    settings = from_environment(MonitorSettings, os.environ)
    senders = recipients(settings)
    provider = create_provider(settings.provider)
    instance_id = f"monitor-{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
    watcher = ServiceWatcher()
    keeper = HistoryKeeper(os.getenv(JOB, ""), job_secret)
    tasks = Tasks()

    @contextlib.asynccontextmanager
    async def serve(bus: Bus, runner: Runner[View]) -> AsyncIterator[None]:
        sources = Sources(
            lambda: runner.states, bus, watcher, senders, lambda: runner.ready and bus.connected
        )
        dashboard = serving(sources, settings, runner.ping_fields, secured=bool(bus.endpoint.key))
        async with contextlib.AsyncExitStack() as deliveries, tasks, dashboard:
            deliveries.push_async_callback(_report_last_failures, bus, runner, senders)
            for sender in senders:
                await deliveries.enter_async_context(sender.sending())
            if keeper.job:  # The monitor of a separate control plane has no job of its own.
                await deliveries.enter_async_context(keeper.running(bus, runner))
            tasks.start(sources.poll(bus))
            tasks.start(watcher.run(bus))
            yield

    def decide_with_health(view: View, item: ReducerInput) -> Decision[View]:
        view.status.services = watcher.health
        view.delivery_failures = _delivery_failures(senders, view.job)
        decision = decide(view, item)
        if item.live and (isinstance(item.event, Event) or view.status.timeline.lacks_start):
            keeper.notice(view)
        return decision

    async def act(bus: Bus, job: str, action: object) -> None:
        match action:
            case Notification():
                notify(action, senders, settings.alert_severity)
            case RecoveryTrace():
                _record_trace(job, action)
            case ProviderRequest() if provider:
                tasks.start(scale_nodes(provider, action, bus, settings))

    service = Service(
        name="monitor",
        about="raises alerts and serves the dashboard, metrics and job status",
        resources=serve,
        initial=lambda job: View(Status(job), instance_id if provider else None),
        history=HistoryHooks(mark_abridged=View.mark_abridged, merge=View.adopt_history),
        decide=decide_with_health,
        act=act,
        heartbeats=True,
        tick=0.25,
        # The alerts of restart mode are less urgent, and fewer ticks save CPU time.
        is_quiet=lambda view: view.status.mode == "restart",
        quiet_tick=1.2,
    )
    await run_service(service)


def _delivery_failures(senders: Sequence[Sender], job: str) -> dict[str, str]:
    return {each.recipient: each.failures[job] for each in senders if job in each.failures}


async def _report_last_failures(bus: Bus, runner: Runner[View], senders: Sequence[Sender]) -> None:
    """Report the deliveries that have failed after the rules were last evaluated."""
    unreported = []
    for job, view in runner.states.items():
        view.delivery_failures = _delivery_failures(senders, job)
        for finding in failed_deliveries(view) or ():
            key = finding.alert.value.name, finding.subject
            if key not in view.status.alerts:
                number = view.status.alert_numbers.get(key, 0) + 1
                unreported.append((job, finding.to_alert(number)))

    # The launcher no longer follows the event log, so it prints these alerts from a file.
    if unreported and (port_file := os.getenv(MONITOR_PORT_FILE)):
        text = "".join(f"{alert.reason} ({alert.suggestion})\n" for _, alert in unreported)
        path = Path(port_file).with_name(UNDELIVERED_FILE)
        state_files.writer.call(lambda: write_private(path, text.encode()))
    with contextlib.suppress(ReknitError, TimeoutError):  # The log has the failures as well.
        async with asyncio.timeout(_LAST_REPORT_TIMEOUT):
            for job, alert in unreported:
                await bus.publish(job, alert)


def _record_trace(job: str, trace: RecoveryTrace) -> None:
    """Record the spans of an incident that only the model knows. Other processes add their work."""
    period = trace.period
    incident = period.incident
    attributes: dict[str, telemetry.Value] = {
        "job": job,
        "cause": incident.cause,
    }
    if incident.node:
        attributes["node"] = incident.node
    if incident.repeated_steps is not None:
        attributes["repeated_steps"] = incident.repeated_steps
    root = telemetry.Root(
        f"incident ({incident.kind})",
        at=_nanoseconds(period.start),
        error=incident.cause if incident.kind in FAILURES else "",
        attributes=attributes,
        named=trace.name,
    )
    phases_end = period.spans[-1].end if period.spans else period.start
    root.end(_nanoseconds(max(phases_end, incident.first_step_at or 0)))
    for span in period.spans:
        if span.phase not in _OMITTED_PHASES[trace.mode]:
            name = span.phase.replace("_", " ")
            start, end = _nanoseconds(span.start), _nanoseconds(span.end)
            telemetry.add(root.trace, name, start, end, service="all workers")


def _nanoseconds(seconds: float) -> int:
    return round(seconds * 1e9)
