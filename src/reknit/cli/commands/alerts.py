"""`reknit alerts`: list a job's alerts, and silence their notifications."""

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
from reknit.config.settings import Settings
from reknit.config.value_types import Duration
from reknit.deploy.job_reader import JobReader, open_job, read_job, warn_of_missing_services
from reknit.events import Alert
from reknit.job.status import requests
from reknit.job.status.alerts import silenced_until
from reknit.job.status.reducer import apply_event
from reknit.job.status.status import Status

from .events import for_each_event, row_of

group = typer.Typer(invoke_without_command=True, rich_markup_mode=None)
app.add_typer(group, name="alerts")


@group.callback()
@command_handler
def alerts(
    context: typer.Context,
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
    """Show a job's active alerts, or silence an alert.

    With --all or --follow, print a line each time an alert is raised or cleared.
    """
    if context.invoked_subcommand is not None:
        return

    settings = options.resolve_and_export_settings(job=job, nats=nats)
    if follow:
        show = functools.partial(_show, as_json=as_json)
        asyncio.run(for_each_event(settings, show, areas=["monitor"], follow=True))
        return

    status, log, broker_time = read_job(settings, _read)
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
        rows = [
            _row(received, alert, _state(alert, status, broker_time)) for received, alert in shown
        ]
        output.table(("time", "state", "severity", "alert", "about", "reason", "suggestion"), rows)
    elif not status.missing_services:
        output.note("no active alerts")


@group.command("silence")
@command_handler
def silence(
    context: typer.Context,
    name: Annotated[
        str,
        typer.Argument(
            metavar="ALERT",
            help="Name of the alert, or `all`. Omit it to list the active silences.",
        ),
    ] = "",
    *,
    about: Annotated[
        str,
        typer.Option(
            "--about",
            metavar="NAME",
            help="Silence only alerts about this worker, or this node and its workers.",
        ),
    ] = "",
    duration: Annotated[
        float,
        typer.Option(
            "--for",
            metavar="TIME",
            parser=options.parser_for(Duration),
            help="How long to mute the alert, such as 30m, 2h or 1d. 0 unmutes it.",
        ),
    ] = "1h",  # type: ignore[assignment]  # typer passes the default through the parser.
    reason: Annotated[
        str, typer.Option("--reason", help="Reason to record in the event log.")
    ] = "",
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    as_json: options.JsonFlag = False,
) -> None:
    """Temporarily suppress the notifications for an alert.

    A silenced alert is still raised, displayed and cleared.
    """
    group_flags = context.parent.params if context.parent is not None else {}
    settings = options.resolve_and_export_settings(
        job=job or group_flags.get("job"), nats=nats or group_flags.get("nats")
    )
    if name:
        asyncio.run(_silence(settings, name, about, duration, reason))
        return

    status, _, broker_time = read_job(settings, _read)
    rows = [entry for _, entry in sorted(status.silences.items()) if entry.until > broker_time]
    if as_json or group_flags.get("as_json"):
        output.document(rows)
    elif rows:
        columns = ("alert", "about", "until", "reason")
        cells = [
            (entry.alert, entry.subject or "all", _format_expiry(entry.until), entry.reason)
            for entry in rows
        ]
        output.table(columns, cells)
    else:
        output.note("no active silences")


async def _silence(settings: Settings, name: str, about: str, seconds: float, reason: str) -> None:
    # A job that has already failed can still have an active alert, so accept finished jobs too.
    async with open_job(settings, strict=True) as reader:
        broker_time = time.monotonic() + reader.bus.clock_offset
        request = requests.silence(name, about, seconds=seconds, now=broker_time, reason=reason)
        await reader.bus.publish(reader.job, request)

    target = "any alert" if name == "all" else name
    if about:
        target += f" about {about}"
    if seconds:
        output.note(f"silenced {target} until {_format_expiry(request.until)}")
    else:
        output.note(f"removed the silence for {target}")


async def _read(reader: JobReader) -> tuple[Status, list[tuple[Received, Alert]], float]:
    """Return the job's status, all alert events in its event log, and the broker's Unix time."""
    status = Status(reader.job)
    log = []
    events: list[Received] = []
    await reader.bus.read(events.append, job=reader.job, abridged=True)
    for received in events:
        status = apply_event(status, received.event, now=0.0, wall=received.time, seq=received.seq)
        if isinstance(received.event, Alert):
            log.append((received, received.event))
    if status.finished is None:
        status = dataclasses.replace(status, services=await reader.check_services())
        warn_of_missing_services(status.services)
    return status, log, time.monotonic() + reader.bus.clock_offset


def _show(received: Received, *, as_json: bool) -> None:
    if not isinstance(received.event, Alert):
        return
    if as_json:
        output.line(row_of(received))
        return
    alert = received.event
    clock, state, severity, name, subject, reason, suggestion = _row(received, alert, alert.state)
    hint = f" ({suggestion})" if suggestion else ""
    output.data(f"{clock}  {state:<7} {severity:<8} {name} ({subject}): {reason}{hint}")


def _state(alert: Alert, status: Status, broker_time: float) -> str:
    until = silenced_until(status, alert.alert, alert.subject)
    if alert.state == "raised" and until > broker_time:
        return f"silenced until {_format_expiry(until)}"
    return alert.state


def _row(received: Received, alert: Alert, state: str) -> tuple[Any, ...]:
    return (
        _format_time(received.time),
        state,
        alert.severity,
        alert.alert,
        alert.subject,
        alert.reason,
        alert.suggestion,
    )


def _format_expiry(unix_time: float) -> str:
    """Format the end of a silence, which may be days away."""
    return time.strftime("%F %T", time.localtime(unix_time))


def _format_time(unix_time: float) -> str:
    return time.strftime("%T", time.localtime(unix_time))
