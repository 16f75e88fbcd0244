"""Reads the spans that a job's processes wrote on this machine, and selects steps for `reknit debug trace`."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any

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


def read_spans(directory: Path) -> list[Span]:
    """Return all spans in a job's trace directory."""
    return [span for file in sorted(directory.glob("*.jsonl")) for span in _read(file)]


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


def latest_step_traces(spans: list[Span], count: int) -> list[list[Span]]:
    """Return the traces of the latest `count` traced steps, oldest first.

    The workers run concurrently, so the spans that follow the root are sorted by process, and then by start time.
    """
    traces: dict[str, list[Span]] = {}
    for span in spans:
        traces.setdefault(span.trace, []).append(span)
    steps = [group for group in traces.values() if any(span.name in ("step", "step.reduce") for span in group)]
    steps.sort(key=lambda group: min(span.start for span in group))
    return [sorted(group, key=lambda s: (bool(s.parent), s.process, s.start, -s.end)) for group in steps[-count:]]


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
