"""`reknit events`: print or follow a job's event log. `reknit alerts` shares these functions."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Any

import typer

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit._utils.formatting import did_you_mean
from reknit.bus.bus import Received
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.config.value_types import Duration, InvalidValueError, convert
from reknit.deploy.job_reader import JobReader, open_job
from reknit.events import AREAS, Event, JobFinished, kind_of

_MAX_FIELD_LENGTH = 120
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
    areas = _areas(area)
    time_from, seq_from = _since(since)
    settings = options.settings(job=job, nats=nats)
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
            await _follow(reader, show, areas)
            return
        for received in await reader.log(areas):
            show(received)
        if follow:
            output.note("the job's broker is not running, so there will be no new events")


async def _follow(reader: JobReader, show: Show, areas: Sequence[str] | None) -> None:
    over = asyncio.Event()
    state = {"over": False, "live": False}

    def on_event(received: Received) -> None:
        # The backlog can contain the end of an earlier run, so only the latest event counts.
        state["over"] = isinstance(received.event, JobFinished)
        if areas is None or kind_of(received.event).partition(".")[0] in areas:
            show(received)
        if state["live"] and state["over"]:
            over.set()

    await reader.bus.follow(
        on_event, job=reader.job, areas=None if areas is None else sorted({*areas, "job"})
    )
    state["live"] = True
    if not state["over"]:
        await over.wait()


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
    clock = (
        time.strftime("%T", time.localtime(received.time)) + f".{int(received.time % 1 * 1000):03d}"
    )
    kind = kind_of(received.event)
    return f"{received.seq:>6}  {clock}  {kind:<21} {received.source:<16} {_fields(received.event)}".rstrip()


def _fields(event: Event) -> str:
    plain = output.plain(event)
    empty_values = {"", 0, None, -1}  # This set also matches False and 0.0.
    parts = []
    for name, value in plain.items():
        if (
            name == "kind"
            or value in ([], {})
            or (not isinstance(value, list | dict) and value in empty_values)
        ):
            continue
        parts.append(f"{name}={_short(name, value)}")
    return " ".join(parts)


def _short(name: str, value: Any) -> str:
    if name == "members":
        return ",".join(m["worker"] for m in value)
    if name == "ranges":
        return ",".join(f"{r['worker']}:{r['first']}-{r['end']}" for r in value)
    if name == "terms":
        return f"({value['slots']} slots x {value['micro_batch']}, {value['samples']} samples)"
    if name == "evidence":
        return f"({'; '.join(e['about'] + ' ' + e['source'] for e in value)})"
    if name in {"shares", "bandwidth"}:
        value = ",".join(f"{server}:{number:.4g}" for server, number in value.items())
    if isinstance(value, float):
        return f"{value:.4g}"
    text = str(value)
    text = " | ".join(line.strip() for line in text.splitlines()) if "\n" in text else text
    text = text if len(text) <= _MAX_FIELD_LENGTH else text[: _MAX_FIELD_LENGTH - 1] + "…"
    return repr(text) if " " in text and isinstance(value, str) else text


def _areas(requested: list[str] | None) -> list[str] | None:
    if not requested:
        return None
    known = [name for name in AREAS if name != "heartbeat"]
    areas = [name for part in requested for name in part.split(",")]
    for name in areas:
        if name not in known:
            raise UsageError(
                f"unknown event area {name!r}", hint=did_you_mean(name, known, "areas")
            )
    return areas


def _since(requested: str | None) -> tuple[float, int]:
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
