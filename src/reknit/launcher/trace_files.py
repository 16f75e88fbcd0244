"""Reads the spans that a job's processes wrote on this machine, and selects traces for `reknit debug trace`."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from reknit.config.home import JobDirectory
from reknit.runtime.errors import MALFORMED


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """One trace span. Times are in nanoseconds since the Unix epoch, on the clock of the span's process."""

    trace: str
    span: str
    parent: str
    name: str
    process: str
    start: int
    end: int
    attributes: dict[str, Any]
    status: str
    reason: str = ""  # The error message, if the status is `error`.


def read_spans(directories: Iterable[Path], job: JobDirectory) -> list[Span]:
    """Return all spans in the job's trace directory, and the spans of shared services that belong to the job."""
    own: list[Span] = []
    shared: list[Span] = []
    for path in directories:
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
            continue  # A killed process can leave an incomplete last line.
    return spans


def latest_traces(spans: list[Span], count: int, *, every: bool = False) -> list[list[Span]]:
    """Return the latest `count` traces, oldest first, each sorted by start time with parents before children.

    Traces of successful checkpoints are omitted unless `every` is set.
    """
    traces: dict[str, list[Span]] = {}
    for span in spans:
        traces.setdefault(span.trace, []).append(span)
    groups = [group for group in traces.values() if every or _is_notable(group)]
    ordered = sorted(groups, key=lambda group: min(span.start for span in group))
    return [sorted(group, key=lambda s: (s.start, bool(s.parent), -s.end)) for group in ordered[-count:]]


def latest_failure_traces(spans: list[Span]) -> list[list[Span]]:
    """Return the traces of the latest worker failure and of its replacement, or the latest trace if none failed."""
    groups = latest_traces(spans, len(spans))
    failures = [number for number, group in enumerate(groups) if any(span.name == "worker.died" for span in group)]
    return groups[failures[-1] :][:2] if failures else groups[-1:]


def _is_notable(group: list[Span]) -> bool:
    """Return False for the trace of a successful checkpoint, because those are frequent and routine."""
    return any(span.status == "error" or not span.name.startswith("checkpoint.") for span in group)


def compute_depths(spans: list[Span]) -> dict[str, int]:
    """Return the number of ancestors of each span within the trace, by span ID."""
    parents = {span.span: span.parent for span in spans}
    depths = {}
    for span in spans:
        depth, at = 0, span.parent
        while at in parents and depth < len(parents):
            depth, at = depth + 1, parents[at]
        depths[span.span] = depth
    return depths
