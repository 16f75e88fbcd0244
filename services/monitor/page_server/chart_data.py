"""Curves and spans as the page asks for them; columns, joined to as many points as a chart can show. Pure."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Sequence

from reknit.services.monitor.history.downsampled_series import Point, Series, between, speed
from reknit.services.monitor.history.job_history import History
from reknit.status.status import Status

from .job_snapshot import Plain

MOST = 2000


def curves(history: History, since: float = 0.0, until: float = math.inf, most: int = 600) -> Plain:
    """Return the curves of the present run between two times (seconds since the epoch)."""
    most = min(max(most, 2), MOST)

    def cut(curve: Series) -> list[Point]:
        return between(curve, since, until, most)

    return {
        "loss": columns(cut(history.loss)),
        "rate": columns(speed(cut(history.samples))),
        "workers": columns(_held(history.workers, since, until, most)),
        "logged": {name: columns(cut(curve)) for name, curve in history.logged.items()},
        "measured": {name: columns(cut(curve)) for name, curve in history.measured.items()},
    }


def _held(curve: Series, since: float, until: float, most: int) -> list[Point]:
    """Return a value that holds until it changes: the one that holds at the beginning is among the points."""
    before = [p for level in curve for p in level if p.time < since]
    return [*sorted(before)[-1:], *between(curve, since, until, most)]


def columns(points: Sequence[Point]) -> Plain:
    """Return points as columns; lowest and highest only where points were joined."""
    plain: Plain = {
        "time": [round(p.time, 2) for p in points],
        "step": [p.step for p in points],
        "mean": [_short(p.mean) for p in points],
    }
    if any(p.low != p.high for p in points):
        plain |= {"low": [_short(p.low) for p in points], "high": [_short(p.high) for p in points]}
    return plain


def _short(value: float) -> float:
    return float(f"{value:.6g}")


def spans(history: History, generation: int) -> list[Plain]:
    """Return what led to a world and what followed, the first word first, the first step committed last."""
    lines: Iterable[Plain] = (
        dataclasses.asdict(line) for c in history.changes.known if c.generation == generation for line in c.spans
    )
    return sorted(lines, key=lambda span: (span["what"] == "first commit", span["begin"], span["end"]))


def runs(history: History, status: Status) -> Plain:
    """Return the loss of each run along its steps, to compare them."""
    known = (*history.earlier, *((history.in_short(status),) if status.run else ()))
    return {run.run: columns(run.loss) for run in known if run.loss}
