"""`reknit trace`: the stories of a run as waterfalls, from the spans that its processes wrote."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config import kinds
from reknit.config.home import Home, JobFolder
from reknit.launcher import output
from reknit.launcher.job_reader import folder_of
from reknit.runtime.errors import MALFORMED

_BAR = 32
_OURS = "reknit."
_STEP = "step"


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """One span; times in nanoseconds since the epoch, each by its process's clock."""

    trace: str
    span: str
    parent: str
    name: str
    process: str
    start: int
    end: int
    attributes: dict[str, Any]
    status: str
    reason: str = ""  # what went wrong, of a span whose status is `error`


@app.command()
@verb
def trace(
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
    last: Annotated[
        int | None,
        typer.Option(
            "--last",
            "-n",
            metavar="N",
            parser=options.value(kinds.whole(1)),
            help="So many traces, the newest last; without it the newest death, and what followed it.",
        ),
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="Also checkpoints that went well.")] = False,
    steps: Annotated[
        bool, typer.Option("--steps", help="Steps: what each worker did in the newest one that was told.")
    ] = False,
    as_json: options.JsonFlag = False,
) -> None:
    """Draw the newest deaths, joins and other changes: one line a span, its offset, duration and process.

    Read from this machine's files: of a job on several machines, what this one's processes had a part in.
    """
    settings = options.settings(job=job, nats=nats)
    home = Home.at(settings.control.home)
    folder = folder_of(settings)
    spans = _spans([folder.traces, home.up.traces], folder)
    told = {span.trace for span in spans if span.name in (_STEP, f"{_STEP}.reduce")}
    spans = [span for span in spans if (span.trace in told) == steps]
    if steps:
        shown = newest(spans, last or 1, every=True)
        # worker by worker: all do the same at the same time
        shown = [sorted(group, key=lambda s: (bool(s.parent), s.process, s.start)) for group in shown]
    else:
        shown = newest(spans, last, every=every) if last else newest_death(spans)
    if as_json:
        output.document([[dataclasses.asdict(span) for span in spans] for spans in shown])
        return
    if not shown:
        output.note(
            f"no traces in {folder.traces}: job {folder.name} has not begun, or OTEL_SDK_DISABLED was set for it"
        )
    for i, spans in enumerate(shown):
        if i:
            output.data("")
        _draw(spans)


def _spans(folders: Iterable[Path], job: JobFolder) -> list[Span]:
    """The spans of a job: all of its own folder, and those of the shared services that belong to it."""
    own: list[Span] = []
    shared: list[Span] = []
    for path in folders:
        for file in sorted(path.glob("*.jsonl")):
            (own if path == job.traces else shared).extend(_read(file))
    ids = {span.trace for span in own}
    ids |= {span.trace for span in shared if span.attributes.get("reknit.job") == job.name}
    return own + [span for span in shared if span.trace in ids]


def _read(file: Path) -> list[Span]:
    spans = []
    try:
        lines = file.read_text(errors="replace").splitlines()
    except OSError:
        return []
    for text in lines:
        try:
            plain = json.loads(text)
            spans.append(
                Span(
                    trace=plain["trace"],
                    span=plain["span"],
                    parent=plain.get("parent", ""),
                    name=plain["name"],
                    process=f"{plain.get('instance', file.stem)}/{plain.get('pid', '?')}",
                    start=int(plain["start"]),
                    end=int(plain["end"]),
                    attributes=plain.get("attributes") or {},
                    status=plain.get("status", ""),
                    reason=plain.get("reason", ""),
                )
            )
        except MALFORMED:
            continue  # the last line of a process that was killed may be torn
    return spans


def newest(spans: list[Span], count: int, *, every: bool = False) -> list[list[Span]]:
    """The newest traces, the newest last; in each the spans by their start, parents before children."""
    traces: dict[str, list[Span]] = {}
    for span in spans:
        traces.setdefault(span.trace, []).append(span)
    groups = [group for group in traces.values() if every or _is_news(group)]
    ordered = sorted(groups, key=lambda group: min(span.start for span in group))
    return [sorted(group, key=lambda s: (s.start, bool(s.parent), -s.end)) for group in ordered[-count:]]


def newest_death(spans: list[Span]) -> list[list[Span]]:
    """The trace of the newest death and the one after it, in which its place is taken; without a death the newest."""
    groups = newest(spans, len(spans))
    deaths = [number for number, group in enumerate(groups) if any(span.name == "worker.died" for span in group)]
    return groups[deaths[-1] :][:2] if deaths else groups[-1:]


def _is_news(group: list[Span]) -> bool:
    """True for all but a checkpoint that went well: there may be one a minute."""
    return any(span.status == "error" or not span.name.startswith("checkpoint.") for span in group)


def depth_of(spans: list[Span]) -> dict[str, int]:
    """Span id -> how many of its ancestors are in the trace."""
    parents = {span.span: span.parent for span in spans}
    depths = {}
    for span in spans:
        depth, at = 0, span.parent
        while at in parents and depth < len(parents):
            depth, at = depth + 1, parents[at]
        depths[span.span] = depth
    return depths


def _draw(spans: list[Span]) -> None:
    begin, end = min(s.start for s in spans), max(s.end for s in spans)
    whole = max(end - begin, 1)
    depths = depth_of(spans)
    output.data(f"trace {spans[0].trace}  {len(spans)} spans  {whole / 1e6:.1f} ms")
    rows = []
    for span in spans:
        first = int((span.start - begin) / whole * (_BAR - 1))
        length = max(1, round((span.end - span.start) / whole * _BAR))
        bar = (" " * first + "█" * length)[:_BAR].ljust(_BAR)
        about = [f"{k.removeprefix(_OURS)}={v}" for k, v in span.attributes.items() if v not in ("", None)]
        rows.append(
            (
                f"{(span.start - begin) / 1e6:8.1f}",
                f"{(span.end - span.start) / 1e6:8.1f}",
                f"│{bar}│",
                span.process,
                "  " * depths[span.span] + span.name + (" !" if span.status == "error" else ""),
                " ".join([span.reason, *about] if span.reason else about),
            )
        )
    output.table(("offset ms", "took ms", "", "process", "span", "with"), rows)
