"""The sections of the JSON status report whose values may be unknown.

Each field is a key of the report, and its default is what the report shows if the value is unknown.
External programs read the report, so neither the names nor the defaults may change.
"""

from __future__ import annotations

import dataclasses
from typing import Any

NO_STEP = -1
"""The step of a checkpoint that does not exist."""


class StatusSection:
    """Base class of the sections, whose fields are JSON values."""

    def to_dict(self) -> dict[str, Any]:
        """Return the fields in the order of their declaration."""
        return dict(vars(self))


@dataclasses.dataclass
class ProgressSection(StatusSection):
    """The progress of training, in either mode."""

    # Number of committed steps.
    committed: int | None = None
    # Total number of steps in the run.
    steps: int | None = None
    epoch: int | None = None
    epochs: int | None = None
    samples: int | None = None
    rate: float | None = None  # Samples per second of the whole job.
    step_seconds: float | None = None
    seconds_left: float | None = None
    loss: float | None = None
    loss_finite: bool | None = None
    # Number of recomputed micro-batches.
    computed_again: int | None = None
    snapshot_step: int | None = None
    collective_rate: float | None = None  # Collectives per second.
    metrics: dict[str, float | None] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass
class WorldSection(StatusSection):
    """The current membership. See `WorldChanged` for the fields."""

    generation: int = 0
    status: str = ""
    size: int = 0
    spares: int = 0
    members: list[str] = dataclasses.field(default_factory=list)
    reason: str = ""
    planned: bool = False
    awaiting: str = ""
    # Why the job does not use all of its nodes.
    size_limit: str | None = None
    retry_at: float | None = None
    restarts: int = 0


@dataclasses.dataclass
class SnapshotSection(StatusSection):
    """The latest in-memory checkpoint, and the nodes that hold it."""

    step: int = NO_STEP
    nodes: list[str] = dataclasses.field(default_factory=list)
    bytes: int = 0


@dataclasses.dataclass
class NodeSection(StatusSection):
    """A node of the job."""

    node: str
    host: str
    up: bool
    load: float | None = None  # The load average over one minute.
    standbys: str | None = None
    restarts: int = 0
    # How often the node has joined again.
    flaps: int = 0


@dataclasses.dataclass
class ServerSection(StatusSection):
    """A reduction server. See `ServerHeartbeat` for its counters."""

    server: str
    address: str
    pid: int
    state: str
    share: float = 0.0  # The fraction of the chunks that this server adds.
    chunks: int = 0
    received_bytes: int = 0
    failed_rounds: int = 0
    rejected: int = 0


@dataclasses.dataclass
class HeartbeatSection(StatusSection):
    """The keys that a worker's entry has only after its first heartbeat."""

    phase: str
    rss: int  # Resident memory in bytes.
    # Seconds since the phase started.
    in_phase: float | None
    # Seconds since the heartbeat arrived.
    silent: float | None = None
    # The remaining values are known only in ring mode.
    step: int | None = None
    slots: int | None = None
    rate: float | None = None  # Samples per second of the whole job.
    step_seconds: float | None = None
    compute_seconds: float | None = None
    loss: float | None = None
