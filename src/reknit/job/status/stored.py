"""A job's history as it is stored in the checkpoint directory.

Everything here is read by later releases, so a new field of any of these types needs a default.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from msgspec import Struct, field

from reknit.events import Alert, CheckpointCommitted

from .cluster import MembershipRecord
from .report import DetailedNodeReport, StatusReport, WorkerReport
from .timeline import EarlierTimeline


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


def with_failure(output: str, failure: str) -> str:
    """Add a worker's latest traceback, if the output of its replacement has displaced it."""
    if all(line in output for line in failure.splitlines()):
        return output
    return f"--- The latest failure ---\n{failure}\n--- The latest output ---\n{output}"
