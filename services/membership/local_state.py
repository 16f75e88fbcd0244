"""What one instance of the membership service has observed outside the event log.

`observation_updates` maintains these records. They are collected again after a service restart.
All times are local monotonic seconds, unless stated otherwise. A field named `*_since` is a timer:
it holds the time at which its condition became true, or ``None`` while the condition is false.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import NamedTuple

from reknit.events import Stall, WorkerHeartbeat
from reknit.events.heartbeats import INTERVAL

from .participants import WorkerIncarnation
from .phi_accrual import Window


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
class LivenessEvidence:
    """The signs of life and of failure from which the failure detectors draw their evidence.

    Attributes:
        heartbeat_windows: The recent heartbeat intervals, by worker ID or `node_key`.
        heartbeats: The latest heartbeat of each worker.
        last_heartbeat: Time of the latest heartbeat from any sender, if one has arrived.
        heartbeat_interval: Seconds between two heartbeats of an agent in this job's mode.
        disconnected: Time of the broker's disconnect notification, by worker ID or `node_key`.
        pending_probes: The latest TCP probe, by worker ID or `node_key`.
        failure_reported_at: When this service received each report of a broken connection or a
            frozen or unreachable worker. The keys are (evidence source, worker ID) pairs.
            For broken connections, only the first report counts.
        reachability_reports: The latest report of each node that has unreachable peers.
    """

    heartbeat_windows: Mapping[str, Window] = dataclasses.field(default_factory=dict)
    heartbeats: Mapping[str, WorkerHeartbeat] = dataclasses.field(default_factory=dict)
    last_heartbeat: float | None = None
    heartbeat_interval: float = INTERVAL

    disconnected: Mapping[str, float] = dataclasses.field(default_factory=dict)
    pending_probes: Mapping[str, PendingProbe] = dataclasses.field(default_factory=dict)
    failure_reported_at: Mapping[tuple[str, str], float] = dataclasses.field(default_factory=dict)
    reachability_reports: Mapping[str, ReachabilityReport] = dataclasses.field(default_factory=dict)


class PendingRemoval(NamedTuple):
    """The members of a ring that have died or left, and that one membership change will remove."""

    workers: frozenset[str]  # Never empty.
    started_at: float  # When the first of them was detected.
    changed_at: float  # When `workers` last changed.


@dataclasses.dataclass(frozen=True)
class RingTimers:
    """The timers that delay the decisions of ring mode.

    Attributes:
        removal: The members that await their removal, if there are any.
        breaks_since: Since when the ring has had a broken link.
        joins_since: Since when workers have been ready for admission.
        no_ring_since: Since when there has been no ring.
        stop_since: Since when a stop has been requested.
    """

    removal: PendingRemoval | None = None
    breaks_since: float | None = None
    joins_since: float | None = None
    no_ring_since: float | None = None
    stop_since: float | None = None


@dataclasses.dataclass(frozen=True)
class RestartObservations:
    """What the service has observed of the ranks and snapshots of a job in restart mode.

    Attributes:
        stalls: The stalled ranks of each node, from its latest heartbeat.
        snapshot_parts: The (generation, rank) of each snapshot part that a node holds, by node.
        snapshot_addresses: The address at which each node serves its `snapshot_parts`.
        idle_since: Since when no rank has been running.
        is_in_outage: Whether the latest tick found that a node with running ranks is unresponsive,
            or that no heartbeats arrive at all.
        outage_at: Time of the latest tick that found such an outage, if any has.
    """

    stalls: Mapping[str, Mapping[WorkerIncarnation, Stall]] = dataclasses.field(
        default_factory=dict
    )
    snapshot_parts: Mapping[str, tuple[tuple[int, int], ...]] = dataclasses.field(
        default_factory=dict
    )
    snapshot_addresses: Mapping[str, str | None] = dataclasses.field(default_factory=dict)
    idle_since: float | None = None
    is_in_outage: bool = False
    outage_at: float | None = None


@dataclasses.dataclass(frozen=True)
class PendingTraces:
    """The distributed traces to which the next membership change may belong.

    Attributes:
        joins: The traceparent of each registered worker that has not joined a running ring yet.
        started_at: The Unix time of the first event that leads to the change, if there is one.
    """

    joins: Mapping[str, str] = dataclasses.field(default_factory=dict)
    started_at: float | None = None


@dataclasses.dataclass(frozen=True)
class LocalObservations:
    """Observations of this service instance that are not in the event log.

    Attributes:
        ready_since: Since when the job has had enough ready nodes or workers without running.
        missing_since: Since when the run has lacked nodes that it needs.
        world_at: Time of the run's latest membership change, if it has had one.
        latencies: Latency in milliseconds from each node to other nodes.
        requested_at: When each recent event was queued for publishing, by message ID. This prevents
            duplicate requests.
        clock_offset: The broker's clock minus the local monotonic clock, in seconds.
    """

    liveness: LivenessEvidence = LivenessEvidence()
    ring: RingTimers = RingTimers()
    restart: RestartObservations = RestartObservations()
    traces: PendingTraces = PendingTraces()

    ready_since: float | None = None
    missing_since: float | None = None
    world_at: float | None = None
    latencies: Mapping[str, Mapping[str, float]] = dataclasses.field(default_factory=dict)
    requested_at: Mapping[str, float] = dataclasses.field(default_factory=dict)
    clock_offset: float = 0.0

    def broker_time(self, now: float) -> float:
        """Convert a local monotonic time to Unix time on the broker's clock."""
        return now + self.clock_offset


def node_key(node: str) -> str:
    """Return the key of a node's agent in `LivenessEvidence`. Worker IDs cannot start with `@`."""
    return f"@{node}"


def is_node_key(key: str) -> bool:
    """Return whether a key in `LivenessEvidence` belongs to an agent."""
    return key.startswith("@")
