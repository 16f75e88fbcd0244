"""What one instance of the membership service has observed outside the event log.

`observations` updates these records. They are collected again after a restart of the service.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import NamedTuple

from reknit.events import (
    Stall,
    WorkerHeartbeat,
)
from reknit.events.heartbeats import INTERVAL

from .participants import (
    WorkerIncarnation,
)
from .phi_accrual import Window


class Computation(NamedTuple):
    """The step that a worker is computing."""

    incarnation: int
    step: int
    started_at: float


class ReachabilityReport(NamedTuple):
    """An agent's report of the nodes that it cannot reach."""

    at: float
    unreachable: tuple[str, ...]
    is_isolated: bool  # If so, `unreachable` is no evidence against other nodes.


@dataclasses.dataclass(frozen=True, slots=True)
class PendingProbe:
    """A TCP probe of a worker that is in progress.

    Attributes:
        urgent: True after a disconnect, when the result is expected within milliseconds and
            decisions may wait for it.
    """

    incarnation: int
    at: float
    urgent: bool


@dataclasses.dataclass(frozen=True)  # With slots, `frozen.replace` would be slow.
class LocalObservations:
    """Observations of this service instance that are not in the event log.

    Times are local monotonic seconds.

    The optional fields named `*_since` are timers, which are ``None`` while their condition does
    not hold. `outage_at` and `world_at` start infinitely long ago, so that any wait after them
    has already expired.

    Attributes:
        heartbeat_windows: The recent heartbeat intervals of each worker and agent, by worker ID or
            `node_key`.
        heartbeats: The latest heartbeat of each worker.
        computations: The current computation of each worker.
        disconnected: Time of the broker's disconnect notification, by worker ID or `node_key`.
        pending_probes: The latest TCP probe, by worker ID or `node_key`.
        failure_reported_at: When this service received each report of a broken connection or a
            frozen or unreachable worker. The keys are (evidence source, worker ID) pairs.
            For broken connections, only the first report counts.
        requested_at: When each recent event was queued for publishing, by message ID. This prevents
            duplicate requests.
        latencies: Latency in milliseconds from each node to other nodes, including a penalty for
            low bandwidth.
        reachability_reports: The latest report of each node that has unreachable peers.
        stalls: The stalled ranks of each node, from its latest heartbeat (restart mode).
        snapshot_parts: The latest `NodeHeartbeat.snapshot_parts` of each node (restart mode).
        snapshot_addresses: The address at which each node serves its `snapshot_parts`.
        idle_since: Restart mode: since when no rank has been running.
        outage_at: Restart mode: the latest time at which a node with running ranks was
            unresponsive.
        missing_since: Since when the run has lacked nodes that it needs.
        last_heartbeat: Time of the latest heartbeat from any sender.
        heartbeat_interval: Seconds between two heartbeats of an agent in this job's mode.
        world_at: Time of the latest membership change.
        breaks_since: Since when the ring has had a broken link.
        joins_since: Since when workers have been ready for admission.
        ready_since: Since when there has been a quorum but no ring.
        no_ring_since: Since when there has been no ring.
        removable: Current members that are known to have died or left.
        removable_since: Since when `removable` has not been empty. It is only read while that
            holds.
        removable_changed_at: When `removable` last changed. It is only read while `removable` is
            not empty.
        stop_since: Since when a stop has been requested.
        clock_offset: The broker's clock minus the local monotonic clock, in seconds.
        join_traces: The traceparent of each registered worker that has not joined a running ring
            yet.
        trace_started_at: Timestamp of the first event that leads to the next membership change,
            for tracing; ``None`` if there is none.
    """

    heartbeat_windows: Mapping[str, Window] = dataclasses.field(default_factory=dict)
    heartbeats: Mapping[str, WorkerHeartbeat] = dataclasses.field(default_factory=dict)
    computations: Mapping[str, Computation] = dataclasses.field(default_factory=dict)
    disconnected: Mapping[str, float] = dataclasses.field(default_factory=dict)
    pending_probes: Mapping[str, PendingProbe] = dataclasses.field(default_factory=dict)
    failure_reported_at: Mapping[tuple[str, str], float] = dataclasses.field(default_factory=dict)
    requested_at: Mapping[str, float] = dataclasses.field(default_factory=dict)
    latencies: Mapping[str, Mapping[str, float]] = dataclasses.field(default_factory=dict)
    reachability_reports: Mapping[str, ReachabilityReport] = dataclasses.field(default_factory=dict)
    stalls: Mapping[str, Mapping[WorkerIncarnation, Stall]] = dataclasses.field(
        default_factory=dict
    )
    snapshot_parts: Mapping[str, tuple[tuple[int, int], ...]] = dataclasses.field(
        default_factory=dict
    )
    snapshot_addresses: Mapping[str, str | None] = dataclasses.field(default_factory=dict)
    idle_since: float | None = None
    outage_at: float = -math.inf
    missing_since: float | None = None
    last_heartbeat: float = 0.0
    heartbeat_interval: float = INTERVAL
    world_at: float = -math.inf
    breaks_since: float | None = None
    joins_since: float | None = None
    ready_since: float | None = None
    no_ring_since: float | None = None
    removable: frozenset[str] = frozenset()
    removable_since: float = 0.0
    removable_changed_at: float = 0.0
    stop_since: float | None = None
    clock_offset: float = 0.0
    join_traces: Mapping[str, str] = dataclasses.field(default_factory=dict)
    trace_started_at: float | None = None

    def is_in_outage(self, now: float) -> bool:
        """Return whether the tick at `now` has found an unresponsive node with running ranks."""
        return self.outage_at == now

    def broker_time(self, now: float) -> float:
        """Convert a local monotonic time to Unix time on the broker's clock."""
        return now + self.clock_offset


def node_key(node: str) -> str:
    """Return the key of a node's agent in `LocalObservations`. Worker IDs cannot start with `@`."""
    return f"@{node}"


def is_node_key(key: str) -> bool:
    """Return whether a key in `LocalObservations` belongs to an agent."""
    return key.startswith("@")
