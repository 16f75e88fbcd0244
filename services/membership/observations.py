"""Records heartbeats and disconnect notifications, and uses them to determine whether workers are alive.

If the broker is down or this process was suspended, no heartbeats arrive from any sender (see
`is_local_outage`). To avoid declaring all workers dead, missed heartbeats are ignored during such
an outage, and all timeouts restart with the next heartbeat.
"""

from __future__ import annotations

from collections.abc import Iterable

from reknit._utils import frozen
from reknit.events import (
    AgentJoined,
    Event,
    NodeHeartbeat,
    RingBroken,
    WorkerHeartbeat,
    WorkerRegistered,
    WorkerStuck,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.events.heartbeats import INTERVAL, RESTART_MODE_INTERVAL

from . import tracing
from .phi_accrual import EVIDENCE, LATE, Window
from .state import LocalObservations, LogState, WorkerIncarnation, node_key, put

# Intervals without any heartbeat after which the service assumes a local outage.
OUTAGE_INTERVALS = 3
CUT_OFF = 60.0
"""Seconds without any heartbeat after which disconnects and failed probes count as evidence
again.
"""
NEW_MEMBER = Window(0.0, expected=1.0)  # A new member's first heartbeat may take a second or two.
CHUNK_BYTES = 512 << 10  # Typical size of an all-reduce chunk, in bytes.
# Bytes per second. Above this rate, a short probe measures CPU load rather than bandwidth.
SLOW_LINK = 50e6


def is_local_outage(local: LocalObservations, now: float) -> bool:
    """Return whether this service has stopped receiving heartbeats from all workers and agents.

    This suggests a problem with the broker or the service itself, so the missed heartbeats do not
    count as failures.
    """
    return now - local.last_heartbeat > OUTAGE_INTERVALS * local.heartbeat_interval


def is_cut_off(local: LocalObservations, now: float) -> bool:
    """Return whether this service seems to have lost contact with all workers within the last `CUT_OFF` seconds.

    If the broker and this service are partitioned from all workers, every worker appears both
    disconnected and unreachable. These two kinds of evidence then have a single, local cause.
    """
    return is_local_outage(local, now) and now - local.last_heartbeat < CUT_OFF


def apply_heartbeats(
    log_state: LogState,
    local: LocalObservations,
    heartbeats: Iterable[tuple[WorkerHeartbeat | NodeHeartbeat, float]],
) -> LocalObservations:
    """Update the failure detector's observations with a batch of (heartbeat, time of receipt) pairs.

    This copies mappings that grow with the job, so the caller passes heartbeats in batches.
    """
    streams = dict(local.streams)
    latest = dict(local.heartbeats)
    working = dict(local.working)
    rtt = dict(local.rtt)
    reports = dict(local.reports)
    stalls = dict(local.stalls)
    disconnected = dict(local.disconnected)
    noticed = local.noticed
    last_heartbeat = local.last_heartbeat
    snapshot_parts = dict(local.snapshot_parts)
    snapshot_addresses = dict(local.snapshot_addresses)
    interval = INTERVAL if log_state.mode == "ring" else RESTART_MODE_INTERVAL
    for heartbeat, now in heartbeats:
        # After a total outage, senders that are still reconnecting get a new timeout.
        if now - last_heartbeat > OUTAGE_INTERVALS * interval:
            streams = {key: window.restart_timeout(now) for key, window in streams.items()}
            disconnected = {}
            noticed = {k: at for k, at in noticed.items() if k[0] != "unreachable"}
        last_heartbeat = now
        if isinstance(heartbeat, NodeHeartbeat):
            key = node_key(heartbeat.node)
            if heartbeat.rtt:
                rtt[heartbeat.node] = _estimate_latencies(heartbeat)
            if heartbeat.silent or heartbeat.isolated:
                reports[heartbeat.node] = (now, reported_unreachable(heartbeat))
            else:
                reports.pop(heartbeat.node, None)
            snapshot_parts[heartbeat.node] = heartbeat.snapshot_parts
            snapshot_addresses[heartbeat.node] = heartbeat.snapshot_address
            stalls[heartbeat.node] = {
                (r.worker, r.incarnation): r.stall for r in heartbeat.ranks if r.stall is not None
            }
        elif (
            known := log_state.workers.get(heartbeat.worker)
        ) is not None and known.incarnation == heartbeat.incarnation:
            key = heartbeat.worker
            latest[key] = heartbeat
            _update_working(working, heartbeat, now)
        else:
            # The worker has not registered yet, or the heartbeat is from an earlier incarnation.
            continue
        window = streams.get(key)
        streams[key] = window.with_heartbeat(now) if window else Window(now, last_received=now)
        disconnected.pop(key, None)
    return frozen.replace(
        local,
        last_heartbeat=last_heartbeat,
        heartbeat_interval=interval,
        streams=streams,
        heartbeats=latest,
        working=working,
        disconnected=disconnected,
        noticed=noticed,
        rtt=rtt,
        reports=reports,
        stalls=stalls,
        snapshot_parts=snapshot_parts,
        snapshot_addresses=snapshot_addresses,
    )


def reported_unreachable(heartbeat: NodeHeartbeat) -> tuple[str, ...] | None:
    """Return the nodes that a heartbeat's sender cannot reach, or ``None`` if the sender itself is isolated."""
    return None if heartbeat.isolated else heartbeat.silent


def _update_working(
    working: dict[str, tuple[int, int, float]], heartbeat: WorkerHeartbeat, now: float
) -> None:
    """Record when the worker started to compute its current step."""
    before = working.get(heartbeat.worker)
    if heartbeat.phase not in ("compute", "user", "evaluate"):
        working.pop(heartbeat.worker, None)
    elif before is None or before[:2] != (heartbeat.incarnation, heartbeat.step):
        working[heartbeat.worker] = (
            heartbeat.incarnation,
            heartbeat.step,
            now - heartbeat.in_phase,
        )


def note_event(
    log_state: LogState, local: LocalObservations, event: Event, now: float
) -> LocalObservations:
    """Update the failure detector's timers when an event, such as a registration or a broken connection, arrives."""
    if isinstance(event, WorldChanged):
        return _new_world(log_state, local, event, now)
    if isinstance(event, RingBroken) and event in log_state.breaks:
        since = now if local.breaks_since is None else local.breaks_since
        noticed = local.noticed
        if ("ring", event.peer) not in noticed:
            noticed = put(noticed, ("ring", event.peer), now)
        local = frozen.replace(local, breaks_since=since, noticed=noticed)
    elif isinstance(event, WorkerStuck):
        local = frozen.replace(local, noticed=put(local.noticed, ("frozen", event.worker), now))
    elif isinstance(event, WorkerUnreachable):
        local = frozen.replace(
            local, noticed=put(local.noticed, ("unreachable", event.worker), now)
        )
    elif (
        isinstance(event, WorkerRegistered)
        and (event.worker, event.incarnation) not in log_state.member_keys
    ):
        # Monitor the worker from now on, even if it never sends a heartbeat.
        return frozen.replace(
            local, streams=put(local.streams, event.worker, NEW_MEMBER.restart_timeout(now))
        )
    elif isinstance(event, AgentJoined):  # Discard observations about the node's previous agent.
        key = node_key(event.node)
        gone = {k: at for k, at in local.disconnected.items() if k != key}
        local = frozen.replace(
            local,
            disconnected=gone,
            streams=put(local.streams, key, NEW_MEMBER.restart_timeout(now)),
        )
    return local


def _new_world(
    log_state: LogState, local: LocalObservations, event: WorldChanged, now: float
) -> LocalObservations:
    if event.mode == "restart":
        return frozen.replace(tracing.reset(local, event), world_at=now)
    if log_state.world is not event:
        return local
    streams = dict(local.streams)
    for member in event.members:
        heartbeat = local.heartbeats.get(member.worker)
        if member.worker not in streams or (
            heartbeat and heartbeat.incarnation != member.incarnation
        ):
            streams[member.worker] = NEW_MEMBER.restart_timeout(now)
    names = {m.worker for m in event.members} | {w.worker for w in log_state.waiting}
    return frozen.replace(
        tracing.reset(local, event),
        streams={k: w for k, w in streams.items() if k in names or k.startswith("@")},
        heartbeats={k: p for k, p in local.heartbeats.items() if k in names},
        working={k: w for k, w in local.working.items() if k in names},
        checks={k: c for k, c in local.checks.items() if k in names},
        noticed={k: at for k, at in local.noticed.items() if k[0] != "ring" and k[1] in names},
        world_at=now,
        breaks_since=None,
        joins_since=None,
        ready_since=None,
        gone=frozenset(),
    )


def record_disconnect(
    log_state: LogState, local: LocalObservations, client_id: int, name: str, now: float
) -> tuple[LocalObservations, tuple[WorkerIncarnation, ...]]:
    """Record that a client disconnected from the broker, and return the new observations and the workers to probe.

    A connection is matched by its registered client ID or, after a reconnect, by its name.
    """
    gone = dict(local.disconnected)
    to_check: list[WorkerIncarnation] = []
    for worker in log_state.workers.values():
        if worker.key in log_state.endings:
            continue
        node = log_state.nodes.get(worker.node)
        if name == worker.worker or (worker.client_id and worker.client_id == client_id):
            gone[worker.worker] = now
            to_check.append(worker.key)
        elif node is not None and (
            name == f"agent/{node.node}" or (node.client_id and node.client_id == client_id)
        ):
            gone[node_key(node.node)] = now
            to_check.append(worker.key)
    return frozen.replace(local, disconnected=gone), tuple(to_check)


def phi_of(local: LocalObservations, key: str, now: float) -> float:
    """Return the phi accrual suspicion level of a worker or agent, which grows while its heartbeats are missing.

    The result is 0 if the sender is unknown, or if this service is not receiving any heartbeats.
    """
    window = local.streams.get(key)
    return 0.0 if window is None or is_local_outage(local, now) else window.phi(now)


def is_unresponsive(local: LocalObservations, key: str, now: float) -> bool:
    """Return whether a worker or agent has missed enough heartbeats to be suspected of failure."""
    return phi_of(local, key, now) >= EVIDENCE


def latest_report(local: LocalObservations, node: str) -> tuple[str, ...] | None:
    """Return the nodes that this node last reported as unreachable, or ``None`` if it is isolated itself."""
    report = local.reports.get(node)
    return report[1] if report is not None else ()


def is_late(local: LocalObservations, key: str, now: float) -> bool:
    """Return whether a worker's or agent's heartbeats are late enough to confirm reports that it is unreachable."""
    return phi_of(local, key, now) >= LATE


def node_is_gone(local: LocalObservations, node: str, now: float, *, at_least: float = 0.0) -> bool:
    """Return whether a node's agent has been disconnected or unresponsive for `at_least` seconds."""
    key = node_key(node)
    since = local.disconnected.get(key)
    if since is not None and now - since >= at_least:
        return True
    return is_unresponsive(local, key, now) and local.streams[key].silence(now) >= at_least


def has_heartbeat_since(
    log_state: LogState, local: LocalObservations, worker: str, at: float
) -> bool:
    """Return whether the worker's current incarnation has sent a heartbeat after `at`."""
    window = local.streams.get(worker)
    heartbeat = local.heartbeats.get(worker)
    known = log_state.workers.get(worker)
    return (
        window is not None
        and heartbeat is not None
        and known is not None
        and heartbeat.incarnation == known.incarnation
        and window.last_received > at
    )


def _estimate_latencies(heartbeat: NodeHeartbeat) -> dict[str, float]:
    """Estimate the latency in milliseconds from a heartbeat's sender to each other node.

    The estimate is the round-trip time plus, on slow links, the time to transfer one all-reduce
    chunk.
    """
    transfer_ms = {
        node: 1e3 * CHUNK_BYTES / rate
        for node, rate in heartbeat.bandwidth.items()
        if 0 < rate < SLOW_LINK
    }
    return (
        {node: ms + transfer_ms.get(node, 0.0) for node, ms in heartbeat.rtt.items()}
        if transfer_ms
        else heartbeat.rtt
    )
