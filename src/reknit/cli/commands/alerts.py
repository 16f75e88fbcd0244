"""`reknit alerts`: what the monitor has raised; `reknit alerts silence`: of what nobody is notified for a while."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated, Any

import typer

from reknit.bus.bus import Received
from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.settings import Settings
from reknit.config.value_types import Duration
from reknit.events import Alert
from reknit.launcher import output
from reknit.launcher.job_reader import JobReader, look_at, looking
from reknit.status import requests
from reknit.status.alerts import silenced_until
from reknit.status.reducer import see
from reknit.status.status import Status

from .events import row_of, told

group = typer.Typer(invoke_without_command=True, rich_markup_mode=None)
app.add_typer(group, name="alerts")


@group.callback()
@verb
def alerts(
    context: typer.Context,
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on until the job is over.")] = False,
    everything: Annotated[bool, typer.Option("--all", "-a", help="Also those that are cleared.")] = False,
    as_json: options.JsonLinesFlag = False,
) -> None:
    """Show alerts that are raised now; with --all or --follow each raising and clearing."""
    if context.invoked_subcommand is not None:
        return
    settings = options.settings(job=job, nats=nats)
    if follow:
        asyncio.run(told(settings, lambda received: _show(received, as_json=as_json), areas=["monitor"], follow=True))
        return
    status, log = look_at(settings, _read)
    raised = [(received, alert) for received, alert in log if status.alerts.get((alert.alert, alert.subject)) is alert]
    shown = log if everything else raised
    if as_json:
        output.document([row_of(received) for received, _ in shown])
    elif shown:
        rows = [_row(received, alert, status) for received, alert in shown]
        output.table(("time", "state", "severity", "alert", "about", "reason", "suggestion"), rows)
    else:
        output.note("no alert is raised")


@group.command("silence")
@verb
def silence(
    context: typer.Context,
    name: Annotated[
        str, typer.Argument(metavar="ALERT", help="Its name, or all; without one the silences are listed.")
    ] = "",
    *,
    about: Annotated[
        str, typer.Option("--about", metavar="NAME", help="Only of this worker, or node and its workers.")
    ] = "",
    lasts: Annotated[
        float,
        typer.Option("--for", metavar="TIME", parser=options.value(Duration), help="How long: 30m, 2h, 1d; 0 ends it."),
    ] = "1h",  # type: ignore[assignment]  # it is parsed as what is typed
    reason: Annotated[str, typer.Option("--reason", help="Why, for the log.")] = "",
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    as_json: options.JsonFlag = False,
) -> None:
    """Have nobody notified of an alert for a while; it is still raised, shown and cleared."""
    before = context.parent.params if context.parent is not None else {}
    settings = options.settings(job=job or before.get("job"), nats=nats or before.get("nats"))
    if name:
        asyncio.run(_silence(settings, name, about, lasts, reason))
        return
    status, _ = look_at(settings, _read)
    rows = [s for _, s in sorted(status.silences.items()) if s.until > time.time()]
    if as_json:
        output.document(rows)
    elif rows:
        columns = ("alert", "about", "until", "reason")
        output.table(columns, [(s.alert, s.subject or "all", _clock(s.until), s.reason) for s in rows])
    else:
        output.note("no alert is silenced")


async def _silence(settings: Settings, name: str, about: str, seconds: float, reason: str) -> None:
    async with looking(settings) as look:  # a run that has failed and is over is an alert too
        now = time.monotonic() + look.bus.ahead
        asked = requests.silence(name, about, seconds=seconds, now=now, reason=reason)
        await look.bus.publish(look.job, asked)
    what = f"{name if name != 'all' else 'any alert'}{f' about {about}' if about else ''}"
    until = f"nobody is notified of {what} until {_clock(asked.until)}"
    output.note(until if seconds else f"people are notified of {what} again")


async def _read(look: JobReader) -> tuple[Status, list[tuple[Received, Alert]]]:
    """The job's state, and all alerts of its log."""
    status, log = Status(look.job), []
    for received in await look.log():
        status = see(status, received.event, 0.0, received.time, received.seq)
        if isinstance(received.event, Alert):
            log.append((received, received.event))
    return status, log


def _show(received: Received, *, as_json: bool) -> None:
    if not isinstance(received.event, Alert):
        return
    if as_json:
        output.line(row_of(received))
        return
    clock, state, severity, name, subject, reason, suggestion = _row(received, received.event)
    hint = f" ({suggestion})" if suggestion else ""
    output.data(f"{clock}  {state:<7} {severity:<8} {name} ({subject}): {reason}{hint}")


def _row(received: Received, alert: Alert, status: Status | None = None) -> tuple[Any, ...]:
    until = silenced_until(status, alert.alert, alert.subject) if status is not None and alert.state == "raised" else 0
    state = f"silenced until {_clock(until)}" if until > time.time() else alert.state
    return _clock(received.time), state, alert.severity, alert.alert, alert.subject, alert.reason, alert.suggestion


def _clock(at: float) -> str:
    return time.strftime("%T", time.localtime(at))
