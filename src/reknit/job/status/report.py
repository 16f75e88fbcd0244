"""The report of a job's status, which `reknit status`, the dashboard and the metrics render.

`reknit status --json` prints these structs as they are. External programs read that document, so
neither the names of the fields nor the placeholders for unknown values may change. `reporting`
fills the structs. They are also part of the stored history, so a new field needs a default.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from reknit.events import Mode
from reknit.job.leases.progress import LeaseProgress

NO_STEP = -1  # The step of a checkpoint that does not exist.


class ProgressReport(Struct):
    """The steps and the speed. A value is None if it is unknown, or if the mode lacks it."""

    committed: int | None = None
    steps: int | None = None
    epoch: int | None = None
    epochs: int | None = None
    samples: int | None = None
    rate: float | None = None  # Samples per second.
    step_seconds: float | None = None
    seconds_left: float | None = None
    loss: float | None = None
    loss_finite: bool | None = None
    computed_again: int | None = None
    snapshot_step: int | None = None
    collective_rate: float | None = None
    metrics: dict[str, float | None] = {}  # None stands for NaN or Inf.


class FailureReport(Struct):
    """The root cause of the latest failed attempt. The worker and the rank may be unknown."""

    worker: str | None
    rank: int | None
    error: str
    traceback: str


class CheckReport(Struct):
    """A comparison of the steps that were repeated after a resume with the originals."""

    verdict: str
    step: int
    generation: int
    detail: str
    compared_steps: int


class ResumeReport(Struct):
    """The comparisons that decide whether a run resumes exactly."""

    mismatch: CheckReport | None
    test: CheckReport | None
    summary: list[str]


class FaultsReport(Struct):
    """The numerical faults of a run in restart mode."""

    rollbacks: int
    summary: list[str]


class WorldReport(Struct):
    """The current membership. Its generation is 0 if there is none."""

    generation: int
    reason: str
    planned: bool
    awaiting: str
    retry_at: float | None
    restarts: int
    status: str
    size: int
    spares: int
    members: list[str]
    size_limit: str | None


class ChangeReport(Struct):
    """A membership change."""

    generation: int
    status: str
    reason: str
    planned: bool
    size: int
    added: tuple[str, ...]
    removed: tuple[str, ...]
    time: float
    recovered_seconds: float | None


class WorkerReport(Struct, kw_only=True, omit_defaults=True):
    """The latest incarnation of a worker."""

    worker: str
    incarnation: int
    node: str
    pid: int
    state: str
    note: str
    stuck: str
    log: str
    rank: int | None = None  # Only the members in restart mode have this key.


class MeasuredWorkerReport(WorkerReport, kw_only=True):
    """A worker that has sent a heartbeat."""

    phase: str
    rss: float | None
    in_phase: float | None
    silent: float | None  # The seconds since that heartbeat.
    # These are None in restart mode.
    step: float | None
    slots: float | None
    rate: float | None
    step_seconds: float | None
    compute_seconds: float | None
    loss: float | None


class NodeReport(Struct):
    """A node that has joined the job."""

    node: str
    host: str
    up: bool
    restarts: int
    load: float | None
    standbys: str | None
    flaps: int


class DetailedNodeReport(NodeReport):
    """An entry of `reknit status --nodes`. Its times are Unix times, or 0 if they do not apply."""

    labels: dict[str, str]
    state: str
    reason: str
    workers: int
    members: int
    quarantined_until: float
    seen: float
    silent: float | None  # The seconds since the latest heartbeat.
    gone_at: float


class HostReport(Struct):
    """An entry of the job's host list. A host without nodes has not joined yet."""

    host: str
    slots: int | None
    nodes: list[str]


class DeferredGrowthReport(Struct):
    """The nodes that wait for a restart to join the training."""

    nodes: list[str]
    reason: str
    until: float | None


class ServerReport(Struct):
    """A reduction server. Its totals are 0 until it sends a heartbeat."""

    server: str
    address: str
    pid: int
    state: str
    share: float
    chunks: int
    received_bytes: int
    failed_rounds: int
    rejected: int

    @property
    def cells(self) -> dict[str, object]:
        """The server's row in the tables of `reknit status` and the dashboard."""
        is_silent = self.state == "silent"
        return {
            "server": self.server,
            "address": self.address,
            "state": "not responding" if is_silent else self.state,
            "share": f"{self.share:.0%}",
            "chunks": "" if is_silent else self.chunks,
        }


class ReductionReport(Struct):
    """Where a ring adds its gradients, and why."""

    reason: str
    servers: list[ServerReport]


class PlanReport(Struct):
    """The first and the end of each worker's slots in a ring."""

    generation: int
    version: int
    slots: int
    reason: str
    ranges: dict[str, list[int]]


class SnapshotReport(Struct):
    """The latest state of a ring that the agents have in memory."""

    step: int
    nodes: list[str]
    bytes: int


class CheckpointReport(Struct):
    """The latest committed checkpoint, and the request or the failure of a later one."""

    id: str
    step: int
    path: str
    requested: bool
    failed: str
    warning: str
    memory: SnapshotReport


class AlertReport(Struct):
    """An active alert."""

    alert: str
    variant: str
    subject: str
    severity: str
    number: int
    reason: str
    suggestion: str
    details: str
    since: float


class StatusReport(Struct):
    """A job's state, progress, workers, nodes, checkpoints and alerts."""

    job: str
    run: str
    mode: Mode
    state: str
    script: str
    has_lost_events: bool
    # These three are empty until the run has finished.
    outcome: str
    root_worker: str
    state_hash: str
    reason: str
    failure: FailureReport | None
    resume: ResumeReport
    numerical_faults: FaultsReport
    progress: ProgressReport
    world: WorldReport
    workers: list[WorkerReport]
    deferred_growth: DeferredGrowthReport | None
    lost: dict[str, str]
    inexact: dict[str, str]
    nodes: list[NodeReport]
    services: dict[str, bool]
    hosts: list[HostReport]
    gradient_dtype: str
    reduction: ReductionReport
    plan: dict[str, Any]  # A `PlanReport`, or empty.
    leases: list[LeaseProgress]
    checkpoint: CheckpointReport
    alerts: list[AlertReport]
    worlds: list[ChangeReport]

    @property
    def listed_workers(self) -> list[WorkerReport]:
        """The workers that the tables show. Those that have left a running job are omitted."""
        return [
            worker
            for worker in self.workers
            if worker.state != "finished" or self.outcome or worker.worker in self.world.members
        ]
