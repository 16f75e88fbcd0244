"""`reknit alerts`: list a job's alerts."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import time
from typing import Annotated, Any

import typer

from reknit._utils import output
from reknit.bus.bus import Received
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.deploy.job_reader import JobReader, read_job, warn_of_missing_services
from reknit.events import Alert
from reknit.job.status.model import Status

from .events import for_each_event, row_of


@app.command("alerts")
@command_handler
def alerts(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Print new alerts until the job finishes.")
    ] = False,
    include_cleared: Annotated[
        bool, typer.Option("--all", "-a", help="Include cleared alerts.")
    ] = False,
    as_json: options.JsonLinesFlag = False,
) -> None:
    """Show a job's active alerts.

    With --all or --follow, print a line each time an alert is raised or cleared.
    """
    settings = options.resolve_and_export_settings(job=job, nats=nats)
    if follow:
        show = functools.partial(_show, as_json=as_json)
        asyncio.run(for_each_event(settings, show, areas=["monitor"], follow=True))
        return

    status, log = read_job(settings, _read)
    # The status keeps the event object of each active alert. Comparing by identity excludes equal
    # events from earlier occurrences of the same alert.
    raised = [
        (received, alert)
        for received, alert in log
        if status.alerts.get((alert.alert, alert.subject)) is alert
    ]
    shown = log if include_cleared else raised
    if as_json:
        output.document([row_of(received) for received, _ in shown])
    elif shown:
        rows = [_row(received, alert) for received, alert in shown]
        output.table(("time", "state", "severity", "alert", "about", "reason", "suggestion"), rows)
    elif not status.missing_services:
        output.note("no active alerts")


async def _read(reader: JobReader) -> tuple[Status, list[tuple[Received, Alert]]]:
    """Return the job's status and all alert events in its event log."""
    status = Status(reader.job)
    log = []
    events: list[Received] = []
    await reader.bus.read(events.append, job=reader.job, abridged=True)
    for received in events:
        status.apply(received.event, now=0.0, wall=received.time, seq=received.seq)
        if isinstance(received.event, Alert):
            log.append((received, received.event))
    if status.finished is None:
        status = dataclasses.replace(status, services=await reader.check_services())
        warn_of_missing_services(status.services)
    return status, log


def _show(received: Received, *, as_json: bool) -> None:
    if not isinstance(received.event, Alert):
        return
    if as_json:
        output.line(row_of(received))
        return
    alert = received.event
    clock, state, severity, name, subject, reason, suggestion = _row(received, alert)
    hint = f" ({suggestion})" if suggestion else ""
    output.data(f"{clock}  {state:<7} {severity:<8} {name} ({subject}): {reason}{hint}")


def _row(received: Received, alert: Alert) -> tuple[Any, ...]:
    return (
        time.strftime("%T", time.localtime(received.time)),
        alert.state,
        alert.severity,
        alert.alert,
        alert.subject,
        alert.reason,
        alert.suggestion,
    )
