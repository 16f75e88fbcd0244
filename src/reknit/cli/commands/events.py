"""`reknit events`: print or follow a job's event log. `reknit alerts` shares these functions."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Any

import typer

from reknit._utils import output
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import UsageError
from reknit._utils.formatting import did_you_mean
from reknit.bus.bus import Received
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.config.value_types import Duration, InvalidValueError, convert
from reknit.deploy.job_reader import JobReader, open_job, warn_of_missing_services
from reknit.deploy.service_health import ServiceWatcher
from reknit.events import AREAS, Event, JobFinished, JobSubmitted, kind_of

_MAX_FIELD_LENGTH = 120
# The one-line format omits these values, and 0 also matches False. `--json` shows all fields.
_EMPTY_VALUES: tuple[object, ...] = ("", 0, -1, None, [], {})
Show = Callable[[Received], None]


@app.command()
@command_handler
def events(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Print new events until the job finishes.")
    ] = False,
    area: Annotated[
        list[str] | None,
        typer.Option(
            "--area",
            metavar="AREA",
            help=(
                "Show only events of this category, such as worker or checkpoint; can be repeated."
            ),
        ),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            "--since",
            metavar="WHEN",
            help="Start at a time in the past (10m, 2h, 1d) or at a sequence number (#120).",
        ),
    ] = None,
    as_json: options.JsonLinesFlag = False,
) -> None:
    """Print a job's event log."""
    areas = _parse_areas(area)
    time_from, seq_from = _parse_since(since)
    settings = options.resolve_and_export_settings(job=job, nats=nats)
    rows: list[dict[str, Any]] = []

    def show(received: Received) -> None:
        if received.seq < seq_from or received.time < time_from:
            return
        if as_json and not follow:
            rows.append(row_of(received))
        elif as_json:
            output.line(row_of(received))
        else:
            output.data(line_of(received))

    asyncio.run(for_each_event(settings, show, areas=areas, follow=follow))
    if as_json and not follow:
        output.document(rows)


async def for_each_event(
    settings: Settings, show: Show, *, areas: Sequence[str] | None, follow: bool
) -> None:
    """Call `show` for each event of a job.

    With `follow`, also wait for new events until the job finishes.
    """
    async with open_job(settings) as reader:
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
        if isinstance(received.event, JobFinished):
            finished.set()
        elif is_replaying and isinstance(received.event, JobSubmitted):
            # The backlog contained the end of an earlier run.
            finished.clear()

    subscribed_areas = None if areas is None else sorted({*areas, "job"})
    await reader.bus.follow(on_event, job=reader.job, areas=subscribed_areas)
    is_replaying = False
    await finished.wait()


def row_of(received: Received) -> dict[str, Any]:
    """Convert an event to a JSON-serializable dict."""
    return {
        "seq": received.seq,
        "time": received.time,
        "job": received.job,
        "source": received.source,
        "trace": received.trace,
        "event": output.plain(received.event),
    }


def line_of(received: Received) -> str:
    """Format an event as one line: sequence number, time, type, publisher and non-empty fields."""
    milliseconds = int(received.time % 1 * 1000)
    clock = time.strftime("%T", time.localtime(received.time)) + f".{milliseconds:03d}"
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
