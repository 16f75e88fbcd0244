"""A job's history as it is stored in the checkpoint directory, and how often it is written.

Everything here is read by later releases, so a new field of any of these types needs a default.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec import Struct, field

from reknit.events import Alert, CheckpointCommitted

from .cluster import MembershipRecord
from .report import DetailedNodeReport, StatusReport, WorkerReport
from .timeline import EarlierTimeline

MIN_INTERVAL = 2.0
MAX_INTERVAL = 30.0
_INTERVAL_SHARE = 0.02  # The share of a curve that the loss of the host may cost.
_BURST = 30  # The number of changes that are written without delay.
CHANGE_INTERVAL = 10.0  # The time between the writes of further changes.

MAX_OUTPUT_BYTES = 1 << 20  # For all workers together.
MAX_WORKERS = 2000  # Beyond this number, those that have left first are forgotten.


class Point(NamedTuple):
    """Consecutive values of a series, with the time and the completed steps of the last one."""

    time: float
    step: int
    mean: float
    low: float
    high: float
    weight: int = 1


class RunSummary(NamedTuple):
    """A row in the dashboard's table of runs, and the run's loss by step."""

    row: dict[str, Any]
    loss: list[Point]


class Charts(Struct):
    """What only the dashboard shows. It contains no message."""

    started: float = 0.0  # The start of the latest run.
    training_started: float = 0.0
    latest: float = 0.0
    curves: dict[str, list[Point]] = {}
    logged: dict[str, list[Point]] = {}
    evaluations: dict[str, list[Point]] = {}
    runs: dict[str, RunSummary] = {}
    checkpoints: dict[str, tuple[float, CheckpointCommitted]] = {}


class StoredHistory(Struct, kw_only=True):
    """The history of one training: its first run, and the runs that have resumed it."""

    timeline: EarlierTimeline
    report: dict[str, Any]  # That of `goodput.summarize`.
    alerts: list[tuple[float, Alert]]  # The raised and the cleared ones, with their Unix times.
    missing_nodes: dict[str, str]

    # Version 0.7.0 has stored none of the following.
    status: StatusReport | None = None
    written_at: float = 0.0
    nodes: list[DetailedNodeReport] = []
    earlier_workers: list[WorkerReport] = []  # Those that the status does not list.
    changes: list[MembershipRecord] = []
    charts: Charts = field(default_factory=Charts)
    output: dict[str, str] = {}  # The last lines of each worker.
    failure_output: dict[str, str] = {}  # The latest traceback or stderr, by worker.
    has_lost_messages: bool = False  # Whether the job's secret has changed since its first run.

    @property
    def run(self) -> str:
        """The ID of the latest run."""
        return self.timeline.runs[-1]


def routine_interval(uptime: float) -> float:
    """Return the seconds between two updates of the curves and the output."""
    return min(max(_INTERVAL_SHARE * uptime, MIN_INTERVAL), MAX_INTERVAL)


class WriteSchedule:
    """Limits the writes of a history to one per `CHANGE_INTERVAL` in the long run."""

    def __init__(self, now: float) -> None:
        self._started = now
        self._written_at = -math.inf
        self._paid_until = -math.inf  # Each write advances this by `CHANGE_INTERVAL`.

    def is_due(self, now: float, *, has_changed: bool) -> bool:
        """Return whether to write. `has_changed` refers to the state, an incident or an alert."""
        if has_changed and self._paid_until - now < _BURST * CHANGE_INTERVAL:
            return True
        return now - self._written_at >= routine_interval(now - self._started)

    def record_write(self, now: float) -> None:
        """Count a write, even if it fails."""
        if now - self._written_at < routine_interval(now - self._started):
            self._paid_until = max(self._paid_until, now) + CHANGE_INTERVAL
        self._written_at = now


def limit_output(output: Mapping[str, str]) -> dict[str, str]:
    """Keep the last workers, and shorten the text of each to an equal share of the limit."""
    workers = list(output)[-MAX_WORKERS:]
    share = MAX_OUTPUT_BYTES // max(len(workers), 1)
    return {worker: _last_lines(output[worker], share) for worker in workers}


def _last_lines(text: str, max_bytes: int) -> str:
    data = text.encode(errors="replace")
    if len(data) <= max_bytes:
        return text
    end = data[-max_bytes:].decode(errors="ignore")
    return end.partition("\n")[2] or end


def with_failure(output: str, failure: str) -> str:
    """Add a worker's latest traceback, if the output of its replacement has displaced it."""
    if all(line in output for line in failure.splitlines()):
        return output
    return f"--- The latest failure ---\n{failure}\n--- The latest output ---\n{output}"
