"""`reknit events` and `reknit alerts`, which print or follow a job's event log."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import re
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Any

from typer import Option

from reknit._utils import output
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import UsageError
from reknit._utils.formatting import did_you_mean
from reknit.bus.bus import Received
from reknit.config.settings import Settings
from reknit.config.value_types import Duration, InvalidValueError, convert
from reknit.deploy.history_reader import HistoryReader, open_job_or_history
from reknit.deploy.job_reader import JobReader, open_job, warn_of_missing_services
from reknit.deploy.service_health import ServiceWatcher
from reknit.events import AREAS, Alert, Event, IncidentsCarried, JobFinished, JobSubmitted, kind_of
from reknit.job.run.lifecycle import REPLACED
from reknit.job.status.model import Status

from .app import (
    JOB,
    JsonLinesFlag,
    command,
    format_time,
    print_rows,
)

_MAX_FIELD_LENGTH = 120
# The one-line format omits these values, and 0 also matches False. `--json` shows all fields.
_EMPTY_VALUES: tuple[object, ...] = ("", 0, -1, None, [], {})
Show = Callable[[Received], None]
_ALERT_LINE = "{time}  {state:<7} {severity:<8} {alert} ({about}): {reason}"


@command(JOB)
async def events(
    settings: Settings,
    *,
    follow: Annotated[
        bool, Option("--follow", "-f", help="Print new events until the job finishes.")
    ] = False,
    area: Annotated[
        list[str] | None,
        Option(
            "--area",
            metavar="AREA",
            help=(
                "Show only events of this category, such as worker or checkpoint; can be repeated."
            ),
        ),
    ] = None,
    since: Annotated[
        str | None,
        Option(
            "--since",
            metavar="WHEN",
            help="Start at a time in the past (10m, 2h, 1d) or at a sequence number (#120).",
        ),
    ] = None,
    as_json: JsonLinesFlag = False,
) -> None:
    """Print a job's event log."""
    time_from, seq_from = _parse_since(since)
    rows = []
    first_log = ""

    def show(received: Received) -> None:
        nonlocal first_log
        first_log = first_log or received.event_log
        # The numbers start again when another node takes over the control plane.
        is_earlier = received.seq < seq_from and received.event_log == first_log
        if is_earlier or received.time < time_from:
            return
        if not as_json:
            output.data(_line_of(received))
        elif follow:
            output.line(_row_of(received))
        else:
            rows.append(_row_of(received))

    areas = _parse_areas(area)
    async with open_job(settings) as reader:
        await _for_each_event(reader, show, areas, follow=follow)
    if as_json and not follow:
        output.document(rows)


@command(JOB)
async def alerts(
    settings: Settings,
    *,
    follow: Annotated[
        bool, Option("--follow", "-f", help="Print new alerts until the job finishes.")
    ] = False,
    include_cleared: Annotated[bool, Option("--all", "-a", help="Include cleared alerts.")] = False,
    as_json: JsonLinesFlag = False,
) -> None:
    """Show a job's active alerts.

    With --all or --follow, print a line each time an alert is raised or cleared.
    """
    async with open_job_or_history(settings) as source:
        if follow and isinstance(source, HistoryReader):
            await _follow_stored_alerts(source, as_json=as_json)
        elif isinstance(source, HistoryReader):
            rows = _stored_rows(source, include_cleared=include_cleared)
            print_rows(rows, "no active alerts", _alert_cells, as_json=as_json)
        elif follow:
            show = functools.partial(_show_alert, as_json=as_json)
            await _for_each_event(source, show, ["monitor"], follow=True)
        else:
            await _print_alerts(source, include_cleared=include_cleared, as_json=as_json)


async def _print_alerts(reader: JobReader, *, include_cleared: bool, as_json: bool) -> None:
    status = Status(reader.job)
    log: list[Received] = []
    await reader.bus.read(log.append, job=reader.job, abridged=True)
    for received in log:
        status.apply(received.event)
    if status.finished is None:
        status.services = await reader.check_services()
        warn_of_missing_services(status.services)
    for received in [entry for entry in log if isinstance(entry.event, IncidentsCarried)][-1:]:
        log[:0] = _carried_alerts(received)
    # Comparing identities excludes equal events from earlier occurrences of an active alert.
    active = {id(alert) for alert in status.alerts.values()}
    rows = [
        _row_of(received)
        for received in log
        if isinstance(received.event, Alert) and (include_cleared or id(received.event) in active)
    ]
    if rows or as_json or not status.missing_services:
        print_rows(rows, "no active alerts", _alert_cells, as_json=as_json)


def _stored_rows(reader: HistoryReader, *, include_cleared: bool) -> list[dict[str, Any]]:
    """Return the stored alerts in the form of `_row_of`. They have no position in a log."""
    alerts = reader.history.alerts
    if not include_cleared:
        latest = {(alert.alert, alert.subject): (at, alert) for at, alert in alerts}
        alerts = [each for each in alerts if each in latest.values() and each[1].state == "raised"]
    common = {"job": reader.job, "source": "monitor", "trace": ""}
    return [{"seq": 0, "time": at, **common, "event": output.plain(alert)} for at, alert in alerts]


async def _follow_stored_alerts(reader: HistoryReader, *, as_json: bool) -> None:
    shown = set()
    async for _ in reader.follow():
        for row in _stored_rows(reader, include_cleared=True):
            key = row["time"], row["event"]["alert"], row["event"]["subject"]
            if key not in shown:
                shown.add(key)
                _print_alert(row, as_json=as_json)


def _carried_alerts(received: Received) -> list[Received]:
    """Return the alerts of earlier event logs, as if they were events of this one."""
    assert isinstance(received.event, IncidentsCarried)
    return [
        dataclasses.replace(received, event=alert, time=at, trace="")
        for at, alert in received.event.alerts
    ]


def _show_alert(received: Received, *, as_json: bool) -> None:
    if isinstance(received.event, Alert):
        _print_alert(_row_of(received), as_json=as_json)


def _print_alert(row: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        output.line(row)
    else:
        cells = _alert_cells(row)
        hint = f" ({cells['suggestion']})" if cells["suggestion"] else ""
        output.data(_ALERT_LINE.format_map(cells) + hint)


def _alert_cells(row: dict[str, Any]) -> dict[str, Any]:
    fields = row["event"] | {
        "time": format_time(row["time"], "%T"),
        "about": row["event"]["subject"],
    }
    return {
        column: fields[column]
        for column in ("time", "state", "severity", "alert", "about", "reason", "suggestion")
    }


async def _for_each_event(
    reader: JobReader, show: Show, areas: Sequence[str] | None, *, follow: bool
) -> None:
    """Call `show` for each event of a job.

    With `follow`, also wait for new events until the job finishes.
    """
    if follow and reader.live:
        # Without a warning, a missing service would look like a job without incidents.
        async with Tasks() as tasks:
            tasks.start(ServiceWatcher().run(reader.bus, warn_of_missing_services))
            await _follow(reader, show, areas)
        return
    for received in await reader.log(areas):
        show(received)
    if follow:
        output.note("the job's broker is not running, so there will be no new events")


async def _follow(reader: JobReader, show: Show, areas: Sequence[str] | None) -> None:
    finished = asyncio.Event()
    is_replaying = True

    def on_event(received: Received) -> None:
        area, _, _ = kind_of(received.event).partition(".")
        if areas is None or area in areas:
            show(received)
        event = received.event
        if isinstance(event, JobFinished) and not (event.withdrawn or event.reason == REPLACED):
            finished.set()
        elif is_replaying and isinstance(event, JobSubmitted):
            # The backlog contained the end of an earlier run.
            finished.clear()

    subscribed_areas = None if areas is None else sorted({*areas, "job"})
    await reader.bus.follow(on_event, job=reader.job, areas=subscribed_areas)
    is_replaying = False
    await reader.wait_for(finished.wait())


def _row_of(received: Received) -> dict[str, Any]:
    return {
        key: output.plain(getattr(received, key))
        for key in ("seq", "time", "job", "source", "trace", "event")
    }


def _line_of(received: Received) -> str:
    clock = f"{format_time(received.time, '%T')}.{int(received.time % 1 * 1000):03d}"
    kind = kind_of(received.event)
    fields = _format_fields(received.event)
    return f"{received.seq:>6}  {clock}  {kind:<21} {received.source:<16} {fields}".rstrip()


def _format_fields(event: Event) -> str:
    parts = []
    for name, value in output.plain(event).items():
        is_exit_code = name == "code" and isinstance(value, int)  # 0 and -1 are real codes.
        if name != "kind" and (is_exit_code or value not in _EMPTY_VALUES):
            parts.append(f"{name}={_format_field(name, value)}")
    return " ".join(parts)


def _format_field(name: str, value: Any) -> str:
    if name == "members":
        return ",".join(member["worker"] for member in value)
    if name == "ranges":
        return ",".join(f"{share['worker']}:{share['first']}-{share['end']}" for share in value)
    if name == "terms":
        return f"({value['slots']} slots x {value['micro_batch']}, {value['samples']} samples)"
    if name == "evidence":
        evidence = "; ".join(f"{item['about']} {item['source']}" for item in value)
        return f"({evidence})"
    return _format_value(value)


def _format_value(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.4g}"

    text = str(value)
    if "\n" in text:
        text = " | ".join(line.strip() for line in text.splitlines())
    if len(text) > _MAX_FIELD_LENGTH:
        text = text[: _MAX_FIELD_LENGTH - 1] + "…"
    if isinstance(value, str) and " " in text:
        return repr(text)
    return text


def _parse_areas(requested: list[str] | None) -> list[str] | None:
    if not requested:
        return None
    valid_areas = [name for name in AREAS if name != "heartbeat"]
    areas = [name for part in requested for name in part.split(",")]
    for name in areas:
        if name not in valid_areas:
            raise UsageError(
                f"unknown event area {name!r}", hint=did_you_mean(name, valid_areas, "areas")
            )
    return areas


def _parse_since(requested: str | None) -> tuple[float, int]:
    """Parse `--since` into the earliest Unix time and the earliest sequence number to show."""
    if not requested:
        return 0.0, 0
    if match := re.fullmatch(r"#(\d+)", requested):
        return 0.0, int(match[1])
    try:
        return time.time() - convert(requested, Duration), 0
    except InvalidValueError:
        raise UsageError(
            f"invalid --since {requested!r}",
            hint="use a duration such as 30s, 10m, 2h or 1d, or a sequence number such as #120",
        ) from None
