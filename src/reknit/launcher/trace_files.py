"""Reads the spans that a job's processes wrote on this machine, and selects traces for `reknit debug trace`."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from reknit.config.home import JobFolder
from reknit.runtime.errors import MALFORMED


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


def read_spans(folders: Iterable[Path], job: JobFolder) -> list[Span]:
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
