"""The part of a job's status that only ring mode has."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from reknit.events import (
    CheckpointRestored,
    Event,
    JobFinished,
    JobInexact,
    LoggedValue,
    ReductionSelected,
    ReductionServerJoined,
    ReductionServerLeft,
    RingRecovered,
    ServerHeartbeat,
    ShardsPlanned,
    StepNotFinite,
    StepsCommitted,
    WorkerHeartbeat,
    merge_metrics,
)


@dataclass(slots=True)
class ServerStatus:
    """A reduction server. The address distinguishes processes that share a name."""

    address: str
    pid: int = 0
    since: float = 0.0
    is_draining: bool = False
    heartbeat: ServerHeartbeat | None = None
    last_heartbeat: float | None = None


class NonFiniteSteps(NamedTuple):
    """Consecutive steps in which a slot had non-finite values."""

    first: StepNotFinite
    latest: StepNotFinite


@dataclass
class LossStatus:
    """The loss in ring mode. Heartbeats and records report it, in any order."""

    latest: float | None = None  # From the latest record. It may be NaN or Inf.
    non_finite_since: int | None = None  # While the loss is not finite, the first such step.
    finite_steps: int = 0  # The number of steps in the latest heartbeat with a finite loss.
    not_finite: NonFiniteSteps | None = None

    def on_heartbeat(self, heartbeat: WorkerHeartbeat) -> None:
        """Apply the heartbeat of the most advanced worker."""
        # `loss_finite` is also true if the worker has no loss to report.
        if heartbeat.loss_finite and finite_or_none(heartbeat.loss) is not None:
            self.non_finite_since = None
            self.finite_steps = heartbeat.committed
        elif not heartbeat.loss_finite and self.non_finite_since is None:
            self.non_finite_since = max(heartbeat.committed - 1, 0)

    def on_record(self, step: int, loss: float | None) -> None:
        """Apply a record, without contradicting a heartbeat about a later step."""
        if loss is not None:
            self.latest = loss
            if self.non_finite_since is None:
                if not math.isfinite(loss) and step + 1 >= self.finite_steps:
                    self.non_finite_since = step
            elif math.isfinite(loss) and self.non_finite_since <= step:
                self.non_finite_since = None
        if self.not_finite and self.not_finite.latest.step < step and self.non_finite_since is None:
            self.not_finite = None


@dataclass
class RingStatus:
    """The steps that a ring has committed, and how its workers divide and add the gradients."""

    committed: int = 0  # The number of steps, according to the records.
    commit_generation: int = 0  # The generation of the latest step.
    heartbeat_progress: tuple[int, int] = (0, 0)  # The highest (generation, committed steps).
    progressed_at: float | None = None
    computed_again: int = 0  # Micro-batches that were recomputed after failures.
    losses: LossStatus = field(default_factory=LossStatus)
    metrics: dict[str, LoggedValue] = field(default_factory=dict)
    plan: ShardsPlanned | None = None
    servers: dict[str, ServerStatus] = field(default_factory=dict)
    reduction: ReductionSelected | None = None
    # How the numerics of each admitted worker differ. The key "" concerns the whole job.
    inexact: dict[str, str] = field(default_factory=dict)

    def apply(self, event: Event, now: float) -> None:
        """Apply an event of the current run, other than a record."""
        match event:
            case ShardsPlanned():
                self.plan = event
            case RingRecovered():
                self.commit_generation = max(event.generation, self.commit_generation)
            case CheckpointRestored():
                self.committed = event.step
                self.commit_generation = event.generation
                self.losses = LossStatus()
            case StepNotFinite():
                earlier = self.losses.not_finite
                self.losses.not_finite = NonFiniteSteps(earlier.first if earlier else event, event)
            case JobFinished() if event.outcome != "failed":
                self.losses.not_finite = None
            case JobInexact():
                self.inexact[event.worker] = event.difference
            case ReductionSelected():
                self.reduction = event
            case ReductionServerJoined():
                self.servers[event.server] = ServerStatus(event.address, event.pid, now)
            case ReductionServerLeft() if server := self._server(event):
                server.is_draining = True

    def on_steps_committed(self, event: StepsCommitted, now: float) -> bool:
        """Apply a record, and return False if it is stale."""
        logged = {name: LoggedValue(value, event.last) for name, value in event.metrics.items()}
        self.metrics = merge_metrics([logged, self.metrics])
        if event.generation < self.commit_generation or event.last < self.committed:
            return False
        self.committed = event.last + 1
        self.commit_generation = event.generation
        self.progressed_at = now
        self.computed_again += event.computed_again
        self.losses.on_record(event.last, event.loss)
        return True

    def on_worker_heartbeat(self, heartbeat: WorkerHeartbeat, now: float) -> None:
        """Apply a worker's heartbeat if it is ahead of all earlier ones."""
        progress = (heartbeat.generation, heartbeat.committed)
        if progress > self.heartbeat_progress:
            self.heartbeat_progress = progress
            self.losses.on_heartbeat(heartbeat)
            if heartbeat.committed > 0:
                self.progressed_at = now

    def on_server_heartbeat(self, heartbeat: ServerHeartbeat, now: float) -> None:
        """Apply a reduction server's heartbeat."""
        if server := self._server(heartbeat):
            server.heartbeat = heartbeat
            server.last_heartbeat = now

    def _server(self, message: ReductionServerLeft | ServerHeartbeat) -> ServerStatus | None:
        """Return the server that a message concerns, unless it is unknown or has been replaced."""
        server = self.servers.get(message.server)
        return server if server and server.address == message.address else None


def finite_or_none(value: float | None) -> float | None:
    """Return `value`, or None if it is NaN or infinite, which JSON cannot represent."""
    if value is None or not math.isfinite(value):
        return None
    return value
