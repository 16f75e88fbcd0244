"""What one instance of the service has observed outside the event log, such as heartbeats.

If the broker is down or this process was suspended, no heartbeats arrive from any sender. Missed
heartbeats are ignored during such a *local outage*, and all timeouts restart when it ends.

A `key` identifies a sender of heartbeats. It is a worker's ID, or the `node_key` of an agent.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from msgspec import Struct

from reknit.events import NodeHeartbeat, WorkerHeartbeat
from reknit.events.heartbeats import INTERVAL

LATE_PHI = 2.0  # Late heartbeats corroborate independent gossip reports.
SLOW_PHI = 3.0  # A suspected worker delays the eviction of other workers.
UNRESPONSIVE_PHI = 8.0  # Missed heartbeats are evidence of a failure.
MAX_PHI = 300.0  # The normal tail underflows to 0 at about this value.

WINDOW_SIZE = 32  # 8 s at 4 Hz.
_MIN_SAMPLES = 4  # The intervals after which their statistics replace the initial estimate.
_ACCEPTABLE_PAUSE = 0.25  # Tolerates one lost heartbeat.
_MIN_DEVIATION = 0.15  # A busy but healthy two-core machine can delay a thread by this much.
_MAX_GAP = 4  # In intervals. A longer gap would mask the next failure.

# A single delayed heartbeat must not count as an outage, because each one restarts all timeouts.
_OUTAGE_INTERVALS = 3
# After this, disconnects and failed probes count again, because all nodes may really have failed.
_MAX_CUT_OFF_SECONDS = 60.0
_PROBE_INTERVAL = 1.0  # The minimum seconds between two probes of one process.


def node_key(node: str) -> str:
    """Return the key of a node's agent. Worker IDs cannot start with `@`."""
    return f"@{node}"


class Window(Struct):
    """The phi accrual failure detector for one sender.

    phi = -log10(P(a heartbeat arrives later than now)), assuming that the intervals are normally
    distributed like the recent ones (Hayashibara et al., 2004, with Akka's acceptable pause).
    """

    last: float  # The start of the timeout: the latest heartbeat, or the end of a local outage.
    expected: float = INTERVAL  # The mean interval, which is an estimate at first.
    last_received: float = -math.inf
    intervals: list[float] = []

    def add_heartbeat(self, now: float) -> None:
        """Record an interval, and restart the timeout."""
        intervals = self.intervals
        nominal = self.expected if len(intervals) < _MIN_SAMPLES else INTERVAL
        intervals.append(min(self.silence(now), _MAX_GAP * nominal))
        del intervals[:-WINDOW_SIZE]
        if len(intervals) >= _MIN_SAMPLES:
            self.expected = sum(intervals) / len(intervals)
        self.last = self.last_received = now

    def silence(self, now: float) -> float:
        """Return the seconds since the start of the timeout."""
        return max(0.0, now - self.last)

    def phi(self, now: float) -> float:
        """Return how strongly the missing heartbeats suggest a failure."""
        silence, expected, intervals = self.silence(now), self.expected, self.intervals
        if silence <= _ACCEPTABLE_PAUSE + expected:
            return 0.0  # This keeps the check cheap with thousands of senders.
        deviation = expected / 2
        if len(intervals) >= _MIN_SAMPLES:
            deviation = math.sqrt(sum((gap - expected) ** 2 for gap in intervals) / len(intervals))
        z_score = (silence - expected - _ACCEPTABLE_PAUSE) / max(deviation, _MIN_DEVIATION)
        tail = 0.5 * math.erfc(z_score / math.sqrt(2.0))
        return min(MAX_PHI, -math.log10(tail)) if tail else MAX_PHI


class ReachabilityReport(Struct):
    """An agent's report of the nodes that it cannot reach."""

    at: float
    unreachable: tuple[str, ...]
    is_isolated: bool  # If so, `unreachable` is no evidence against other nodes.


class PendingProbe(Struct):
    """The latest TCP probe of a process."""

    incarnation: int
    at: float
    urgent: bool  # It follows a disconnect, and decisions may wait briefly for its result.


class PendingRemoval(Struct):
    """The members of a ring that have died or left, and that one membership change will remove."""

    workers: frozenset[str]
    started_at: float
    changed_at: float


class LocalObservations(Struct):
    """The heartbeats, disconnects and timers of a run, which a restarted service collects again."""

    now: float = 0.0  # When the current input was received.
    last_heartbeat: float | None = None  # From any sender.
    heartbeat_interval: float = INTERVAL
    clock_offset: float = 0.0

    windows: dict[str, Window] = {}  # By key.
    disconnected: dict[str, float] = {}  # By key.
    pending_probes: dict[str, PendingProbe] = {}  # By key.
    worker_heartbeats: dict[str, WorkerHeartbeat] = {}
    node_heartbeats: dict[str, NodeHeartbeat] = {}
    reachability_reports: dict[str, ReachabilityReport] = {}
    latencies: dict[str, Mapping[str, float]] = {}  # Milliseconds between nodes.
    failure_reported_at: dict[tuple[str, str], float] = {}  # By evidence source and worker.
    requested_at: dict[str, float] = {}  # When each recent message ID was queued.
    world_at: float | None = None  # The latest membership change.

    # A *timer* holds the time since which its condition is true, or None while it is false.
    ready_since: float | None = None  # The job could start, but is not running.
    missing_since: float | None = None  # The job lacks nodes.
    idle_since: float | None = None  # No rank is running, or there is no ring.

    # Restart mode: the latest tick on which running ranks were unreachable.
    outage_at: float | None = None

    # Ring mode:
    removal: PendingRemoval | None = None
    breaks_since: float | None = None
    joins_since: float | None = None
    stop_since: float | None = None
    join_traces: dict[str, str] = {}  # The traceparent of each worker that has yet to train.
    # The trace of the latest failure, until the ring has regained its earlier size.
    failure_trace: str = ""
    size_before_failure: int = 0

    @property
    def broker_time(self) -> float:
        """The current Unix time on the broker's clock."""
        return self.now + self.clock_offset

    def timer(self, since: float | None, condition: object) -> float | None:
        """Return the new value of a timer."""
        if not condition:
            return None
        return self.now if since is None else since

    def has_elapsed(self, since: float | None, seconds: float) -> bool:
        """Return whether a timer has been running for at least `seconds`."""
        return since is not None and self.now - since >= seconds

    def is_recent(self, at: float | None, seconds: float) -> bool:
        """Return whether something has happened, and less than `seconds` ago."""
        return at is not None and self.now - at < seconds

    # ------------------------------------------------------------------------------------ Recording

    def start_monitoring(self, key: str) -> None:
        """Start the timeout of a sender, whose first heartbeat may be slow or never arrive."""
        self.windows[key] = Window(self.now, expected=1.0)

    def record_contact(self) -> None:
        """Record that any heartbeat has arrived, which ends a local outage."""
        if self.is_local_outage:
            for window in self.windows.values():
                window.last = self.now
            # The outage may have caused these. Reports from agents and neighbors remain valid.
            self.disconnected.clear()
            for source, worker in list(self.failure_reported_at):
                if source == "unreachable":
                    del self.failure_reported_at[source, worker]
        self.last_heartbeat = self.now

    def mark_alive(self, key: str) -> None:
        """Record a heartbeat of this sender."""
        self.disconnected.pop(key, None)
        if window := self.windows.get(key):
            window.add_heartbeat(self.now)
        else:
            self.windows[key] = Window(self.now, last_received=self.now)

    def record_node(self, heartbeat: NodeHeartbeat) -> bool:
        """Record an agent's heartbeat, and return whether its unreachable peers have changed."""
        node, silent, isolated = heartbeat.node, heartbeat.silent, heartbeat.isolated
        self.mark_alive(node_key(node))
        self.node_heartbeats[node] = heartbeat
        if heartbeat.rtt:
            self.latencies[node] = heartbeat.rtt

        if not (silent or isolated):
            return self.reachability_reports.pop(node, None) is not None
        previous = self.reachability_reports.get(node)
        self.reachability_reports[node] = ReachabilityReport(self.now, silent, isolated)
        if not previous or previous.is_isolated != isolated:
            return True
        return not isolated and previous.unreachable != silent

    def start_probe(self, key: str, incarnation: int = 0, *, urgent: bool = False) -> bool:
        """Record a probe, or return False if a recent one is at least as urgent."""
        previous = self.pending_probes.get(key)
        if (
            previous
            and previous.incarnation == incarnation
            and previous.urgent >= urgent
            and self.is_recent(previous.at, _PROBE_INTERVAL)
        ):
            return False
        self.pending_probes[key] = PendingProbe(incarnation, self.now, urgent)
        return True

    # ------------------------------------------------------------------------------------- Liveness

    @property
    def is_local_outage(self) -> bool:
        """Whether no heartbeats arrive from any sender."""
        last = self.last_heartbeat
        return last is None or self.now - last > _OUTAGE_INTERVALS * self.heartbeat_interval

    @property
    def is_cut_off(self) -> bool:
        """Whether a recent local outage may explain all disconnects and failed probes."""
        return self.is_local_outage and self.is_recent(self.last_heartbeat, _MAX_CUT_OFF_SECONDS)

    def phi(self, key: str) -> float:
        """Return the suspicion level of a sender."""
        window = self.windows.get(key)
        return window.phi(self.now) if window and not self.is_local_outage else 0.0

    def is_unresponsive(self, key: str, seconds: float = 0.0) -> bool:
        """Return whether a sender is suspected, and has sent nothing for at least `seconds`."""
        return self.phi(key) >= UNRESPONSIVE_PHI and self.windows[key].silence(self.now) >= seconds

    def is_gone(self, node: str, seconds: float = 0.0) -> bool:
        """Return whether an agent has been disconnected or unresponsive for at least `seconds`."""
        key = node_key(node)
        is_disconnected = self.has_elapsed(self.disconnected.get(key), seconds)
        return is_disconnected or self.is_unresponsive(key, seconds)
