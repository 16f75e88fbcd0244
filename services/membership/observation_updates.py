"""Applies heartbeats, events and disconnect notifications to `LocalObservations`.

The public functions are pure. `observations` interprets the result.
"""

from __future__ import annotations

from collections.abc import Iterable

from reknit._utils import frozen
from reknit.events import (
    AgentJoined,
    Event,
    EvidenceSource,
    NodeHeartbeat,
    ProcessStateChanged,
    RingBroken,
    WorkerHeartbeat,
    WorkerRegistered,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.events.heartbeats import INTERVAL, RESTART_MODE_INTERVAL

from . import tracing
from .local_state import LocalObservations, ReachabilityReport, is_node_key, node_key
from .observations import is_silence_an_outage
from .participants import WorkerIncarnation
from .phi_accrual import Window
from .state import LogState
from .state_updates import put, restrict, with_liveness, without

# A new member's first heartbeat may take a second or two.
INITIAL_WINDOW = Window(0.0, expected=1.0)


def apply_heartbeats(
    log_state: LogState,
    local: LocalObservations,
    heartbeats: Iterable[tuple[WorkerHeartbeat | NodeHeartbeat, float]],
) -> LocalObservations:
    """Update the observations with a batch of (heartbeat, time of receipt) pairs.

    This copies mappings that grow with the job, so the caller passes heartbeats in batches.
    """
    interval = INTERVAL if log_state.mode == "ring" else RESTART_MODE_INTERVAL
    batch = _HeartbeatBatch(local, interval)
    for heartbeat, now in heartbeats:
        batch.advance_to(now)
        if isinstance(heartbeat, NodeHeartbeat):
            batch.add_node(heartbeat, now)
        # Ignore a worker that has not registered yet, and an earlier incarnation.
        elif log_state.is_registered((heartbeat.worker, heartbeat.incarnation)):
            batch.add_worker(heartbeat, now)
    return batch.result()


class _HeartbeatBatch:
    """A mutable copy of the fields of `LocalObservations` that heartbeats update.

    For each heartbeat, call `advance_to` and then `add_node` or `add_worker`. Finally, `result`
    returns the new observations. `interval` is the expected number of seconds between heartbeats.
    """

    def __init__(self, local: LocalObservations, interval: float) -> None:
        self._local = local
        self._interval = interval
        self._last_heartbeat = local.liveness.last_heartbeat
        self._windows = dict(local.liveness.heartbeat_windows)
        self._disconnected = dict(local.liveness.disconnected)
        self._failure_reported_at = local.liveness.failure_reported_at
        # By worker:
        self._heartbeats = dict(local.liveness.heartbeats)
        # By node:
        self._latencies = dict(local.latencies)
        self._reports = dict(local.liveness.reachability_reports)
        self._stalls = dict(local.restart.stalls)
        self._snapshot_parts = dict(local.restart.snapshot_parts)
        self._snapshot_addresses = dict(local.restart.snapshot_addresses)

    def advance_to(self, now: float) -> None:
        """Record that any heartbeat has arrived. If it ends an outage, restart all timeouts."""
        if is_silence_an_outage(self._last_heartbeat, self._interval, now):
            # Disconnects and probe timeouts may have been caused by this service's own outage, so
            # they are discarded. Reports from agents and ring neighbors remain valid.
            self._windows = {
                key: window.restart_timeout(now) for key, window in self._windows.items()
            }
            self._disconnected = {}
            self._failure_reported_at = {
                (source, worker): at
                for (source, worker), at in self._failure_reported_at.items()
                if source != "unreachable"
            }
        self._last_heartbeat = now

    def add_node(self, heartbeat: NodeHeartbeat, now: float) -> None:
        node = heartbeat.node
        if heartbeat.rtt:
            self._latencies[node] = heartbeat.rtt
        if heartbeat.silent or heartbeat.isolated:
            self._reports[node] = ReachabilityReport(now, heartbeat.silent, heartbeat.isolated)
        else:
            self._reports.pop(node, None)
        self._snapshot_parts[node] = heartbeat.snapshot_parts
        self._snapshot_addresses[node] = heartbeat.snapshot_address
        self._stalls[node] = {
            (rank.worker, rank.incarnation): rank.stall
            for rank in heartbeat.ranks
            if rank.stall is not None
        }
        self._mark_alive(node_key(node), now)

    def add_worker(self, heartbeat: WorkerHeartbeat, now: float) -> None:
        self._heartbeats[heartbeat.worker] = heartbeat
        self._mark_alive(heartbeat.worker, now)

    def _mark_alive(self, key: str, now: float) -> None:
        window = self._windows.get(key)
        self._windows[key] = (
            window.with_heartbeat(now) if window else Window(now, last_received=now)
        )
        self._disconnected.pop(key, None)

    def result(self) -> LocalObservations:
        liveness = frozen.replace(
            self._local.liveness,
            last_heartbeat=self._last_heartbeat,
            heartbeat_interval=self._interval,
            heartbeat_windows=self._windows,
            heartbeats=self._heartbeats,
            disconnected=self._disconnected,
            failure_reported_at=self._failure_reported_at,
            reachability_reports=self._reports,
        )
        restart = frozen.replace(
            self._local.restart,
            stalls=self._stalls,
            snapshot_parts=self._snapshot_parts,
            snapshot_addresses=self._snapshot_addresses,
        )
        return frozen.replace(
            self._local, liveness=liveness, restart=restart, latencies=self._latencies
        )


def note_event(
    log_state: LogState, local: LocalObservations, event: Event, now: float
) -> LocalObservations:
    """Update the failure detector's timers with an event, such as a broken connection.

    The event must already have been applied to `log_state`, which shows whether it was accepted.
    """
    match event:
        case WorldChanged(mode="restart"):
            # Restart mode monitors agents, whose timers outlast a membership change. A stale event
            # is harmless, because `world_at` only delays the announcement of missing nodes.
            local = frozen.replace(tracing.reset(local, event), world_at=now)
            if log_state.is_inherited(event):  # A node may never register with the new event log.
                for node in set(log_state.attempts.running_nodes) - log_state.nodes.keys():
                    local = _start_monitoring(local, node_key(node), now)
        case WorldChanged() if log_state.world is event:  # Otherwise, the event was stale.
            local = _monitor_new_ring(log_state, local, event, now)
        case RingBroken() if event in log_state.breaks:
            if local.ring.breaks_since is None:
                local = frozen.replace(local, ring=frozen.replace(local.ring, breaks_since=now))
            # Further reports must not postpone the probe that the first one has scheduled.
            if ("ring", event.peer) not in local.liveness.failure_reported_at:
                local = _note_report(local, "ring", event.peer, now)
        case ProcessStateChanged():
            # This records only the time. `Worker.frozen_state` shows whether it is still stuck.
            local = _note_report(local, "frozen", event.worker, now)
        case WorkerUnreachable():
            local = _note_report(local, "unreachable", event.worker, now)
        case WorkerRegistered() if (event.worker, event.incarnation) not in log_state.member_keys:
            local = _start_monitoring(local, event.worker, now)
        case AgentJoined():
            # Discard observations about the node's previous agent.
            key = node_key(event.node)
            local = with_liveness(local, disconnected=without(local.liveness.disconnected, key))
            local = _start_monitoring(local, key, now)
    return local


def _note_report(
    local: LocalObservations, source: EvidenceSource, worker: str, now: float
) -> LocalObservations:
    return with_liveness(
        local, failure_reported_at=put(local.liveness.failure_reported_at, (source, worker), now)
    )


def _start_monitoring(local: LocalObservations, key: str, now: float) -> LocalObservations:
    """Start the timeout of a worker or agent, which may never send a heartbeat."""
    windows = put(local.liveness.heartbeat_windows, key, INITIAL_WINDOW.restart_timeout(now))
    return with_liveness(local, heartbeat_windows=windows)


def _monitor_new_ring(
    log_state: LogState, local: LocalObservations, event: WorldChanged, now: float
) -> LocalObservations:
    """Reset the timers after a membership change, and monitor a ring's current workers."""
    windows = dict(local.liveness.heartbeat_windows)
    for member in event.members:
        heartbeat = local.liveness.heartbeats.get(member.worker)
        is_restarted = heartbeat is not None and heartbeat.incarnation != member.incarnation
        if member.worker not in windows or is_restarted:
            windows[member.worker] = INITIAL_WINDOW.restart_timeout(now)

    # Forget the workers that have left, and the reports about the links of the previous ring.
    names = {member.worker for member in event.members}
    names.update(worker.worker for worker in log_state.waiting)
    agents = set(filter(is_node_key, windows))
    report_times = {
        (source, worker): at
        for (source, worker), at in local.liveness.failure_reported_at.items()
        if source != "ring" and worker in names
    }
    liveness = frozen.replace(
        local.liveness,
        heartbeat_windows=restrict(windows, names | agents),
        heartbeats=restrict(local.liveness.heartbeats, names),
        pending_probes=restrict(local.liveness.pending_probes, names),
        failure_reported_at=report_times,
    )
    ring = frozen.replace(local.ring, removal=None, breaks_since=None, joins_since=None)
    return frozen.replace(
        tracing.reset(local, event), liveness=liveness, ring=ring, world_at=now, ready_since=None
    )


def record_disconnect(
    log_state: LogState, local: LocalObservations, client_id: int, name: str, now: float
) -> tuple[LocalObservations, tuple[WorkerIncarnation, ...]]:
    """Record a client's disconnect, and return the new observations and the workers to probe.

    A connection is matched by its registered client ID or, after a reconnect, by its name. The
    disconnect of an agent makes its live workers suspect, and is ignored if it has none.
    """

    def is_client(expected_name: str, registered_id: int) -> bool:
        has_same_id = bool(registered_id) and registered_id == client_id
        return has_same_id or name == expected_name

    disconnected = dict(local.liveness.disconnected)
    suspects: list[WorkerIncarnation] = []
    for worker in log_state.live_workers:
        node = log_state.nodes.get(worker.node)
        if is_client(worker.worker, worker.client_id):
            disconnected[worker.worker] = now
            suspects.append(worker.key)
        elif node is not None and is_client(f"agent/{node.node}", node.client_id):
            disconnected[node_key(node.node)] = now
            suspects.append(worker.key)
    return with_liveness(local, disconnected=disconnected), tuple(suspects)
