"""Pure functions that derive the state of a job's nodes from the event log, for `reknit status --nodes`."""

from __future__ import annotations

from typing import Any

from reknit._utils import frozen
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    NodeQuarantined,
    NodeReady,
    NodeUnhealthy,
    WorkerExited,
)
from reknit.job.run import lifecycle

from .status import GONE, SILENT, Node, Status, Worker, finite_or_none


def with_node(
    status: Status,
    event: AgentJoined | AgentLeft | NodeQuarantined,
    wall: float = 0.0,
    seq: int = 0,
) -> Status:
    """Apply an event that reports that a node joined, left or was quarantined."""
    known = status.nodes.get(event.node) or Node(event.node)
    match event:
        case AgentJoined():
            # The job resumes after all nodes had left, so earlier losses no longer apply.
            if status.interrupted:
                status = frozen.replace(status, lost={}, partitioned=frozenset())
            known = frozen.replace(
                known,
                host=event.host,
                labels=event.labels,
                capacity=event.capacity,
                liveness=event.liveness or None,
                up=True,
                left="",
                left_at=0.0,
                lost=False,
                arrival=seq,
                heartbeat=None,
                last_heartbeat=None,
                unhealthy=known.unhealthy if event.again else None,
                join_count=known.join_count + (not event.again or not known.join_count),
            )
            # A repeated announcement comes from the same agent, whose workers are still running.
            if not event.again:
                status = _without_workers(status, event.node, "its agent was restarted")
        case AgentLeft():
            lives = any(
                w.node == event.node
                and w.state not in GONE
                and (not event.lost or _has_joined(status, w))
                for w in status.workers.values()
            )
            if lifecycle.is_stale_leave(event, known.arrival, has_live_process=lives):
                return status
            known = frozen.replace(
                known,
                up=False,
                left=event.reason,
                left_at=wall,
                lost=event.lost,
                heartbeat=None,
                last_heartbeat=None,
            )
            status = _without_workers(status, event.node, f"its node left: {event.reason}")
        case NodeQuarantined():
            known = frozen.replace(known, held={**known.held, event.cause: event})
    return _put(status, known)


def with_dead_agent(status: Status, address: str, wall: float) -> Status:
    """Mark a node and all of its ranks as lost if `address`, which has refused a connection, is that of its agent."""
    node = next(
        (node for node in status.nodes.values() if node.up and node.liveness == address), None
    )
    if node is None:
        return status
    reason = "its agent has died"
    lost = {
        name: frozen.replace(worker, state="lost", note=reason, current=False)
        for name, worker in status.workers.items()
        if worker.node == node.node and worker.state not in GONE
    }
    status = frozen.replace(status, workers={**status.workers, **lost})
    return with_node(status, AgentLeft(node=node.node, reason=reason, lost=True), wall)


def with_health(status: Status, event: NodeUnhealthy | NodeReady) -> Status:
    """Record that a node has failed its health check, or that it is ready again."""
    node = status.nodes.get(event.node)
    unhealthy = event if isinstance(event, NodeUnhealthy) else None
    if node is None or node.unhealthy is unhealthy:
        return status
    return _put(status, frozen.replace(node, unhealthy=unhealthy))


def _has_joined(status: Status, worker: Worker) -> bool:
    """Return whether the job has accepted the worker's registration, or the worker uses leases."""
    return worker.state not in ("starting", "refused") or worker.worker in status.leases.nodes


def mark_node_found(status: Status, name: str) -> Status:
    """Mark a lost node as up again, because one of its workers has started or registered."""
    node = status.nodes.get(name)
    if node is None or not node.lost:
        return status
    return _put(status, frozen.replace(node, up=True, lost=False, left="", left_at=0.0))


def _without_workers(status: Status, node: str, reason: str) -> Status:
    """Mark a node's workers as dead in the job status, except those that a membership change has yet to remove."""
    members = {m.worker for m in status.world.members} if status.world else set()
    workers = {
        name: frozen.replace(w, state="dead", note=reason, current=False, heartbeat=None)
        if w.node == node and name not in members and w.state not in GONE
        else w
        for name, w in status.workers.items()
    }
    return frozen.replace(status, workers=workers)


def record_last_seen(status: Status, event: Event, wall: float) -> Status:
    """Record the time of a node's latest event.

    Events that other processes publish about the node are ignored.
    """
    node = status.nodes.get(getattr(event, "node", ""))
    from_other_process = isinstance(event, NodeQuarantined) or (
        isinstance(event, AgentLeft) and event.arrival > 0
    )
    if node is None or from_other_process:
        return status
    return _put(status, frozen.replace(node, seen=max(node.seen, wall)))


def count_exit(status: Status, worker: Worker, event: WorkerExited) -> Status:
    """Count an unexpected worker exit for its node.

    A script that exits successfully without joining is not counted.
    """
    node = status.nodes.get(event.node)
    clean_exit = worker.state in ("finished", "leaving") or (
        event.code == 0 and worker.state == "starting"
    )
    if node is None or event.expected or worker.exit is not None or clean_exit:
        return status
    return _put(status, frozen.replace(node, restarts=node.restarts + 1))


def _put(status: Status, node: Node) -> Status:
    return frozen.replace(status, nodes={**status.nodes, node.node: node})


def nodes(
    status: Status, now: float | None = None, wall: float | None = None, *, live: bool = True
) -> list[dict[str, Any]]:
    """Return a JSON-serializable description of each node of a job, sorted by name.

    Args:
        status: The status of the job.
        now: The caller's monotonic time. If None, only the event log is used, and no node is
            `unresponsive`.
        wall: The current Unix time on the broker's clock. If None, no node is reported as
            quarantined.
        live: Whether any process of the job is running. If not, nodes without heartbeats are
            `gone`.

    Returns:
        One dictionary per node. Besides `node`, `host`, `labels`, `up` and `load`, it has these
        keys:

        - `state`: `up`, `quarantined` (for flapping, repeated failures or a failed health check),
          `unresponsive` (no recent heartbeat) or `gone`.
        - `reason`: Why the state is not `up`, or why the node waits.
        - `standbys`: Whether its standby processes are `ready`, `preparing` or `off`, or None if
          that is unknown.
        - `workers`, `members`: The number of running workers, and of workers in the current
          generation.
        - `restarts`, `flaps`: The number of unexpected worker exits, and of times that the node
          rejoined.
        - `held_until`, `quarantined_until`: The Unix time at which each kind of quarantine ends, or
          0.
        - `seen`: The Unix time of the node's latest event. Heartbeats do not count.
        - `silent`: The seconds since the latest heartbeat, or None if none was received.
        - `gone_at`: The Unix time at which the node left or was last seen, or 0 if it is not
          `gone`.
    """
    return [_node(status, node, now, wall, live) for _, node in sorted(status.nodes.items())]


def deferred_growth(status: Status) -> dict[str, Any] | None:
    """Return the `nodes` for which the running attempt has not restarted yet, the `reason`, and the time `until`."""
    deferred = status.deferred_growth
    if deferred is None or status.world is None or status.finished is not None:
        return None
    waiting = [name for name in deferred.nodes if name in status.nodes and status.nodes[name].up]
    if not waiting or deferred.generation != status.world.generation:
        return None
    return {"nodes": waiting, "reason": deferred.reason, "until": deferred.until}


def _node(
    status: Status, node: Node, now: float | None, wall: float | None, live: bool
) -> dict[str, Any]:
    until = {cause: quarantine.until for cause, quarantine in node.held.items()}
    active = [
        quarantine
        for quarantine in node.held.values()
        if wall is not None and quarantine.until > wall
    ]
    longest = max(active, key=lambda quarantine: quarantine.until, default=None)
    workers = [w for w in status.workers.values() if w.node == node.node]
    members = (
        {m.worker for m in status.world.members}
        if status.world and status.finished is None
        else set()
    )
    silent = (
        max(now - node.last_heartbeat, 0.0)
        if now is not None and node.last_heartbeat is not None
        else None
    )
    state = "up"
    reason = ""
    gone_at = 0.0
    if not node.up:
        state = "gone"
        reason = node.left
        gone_at = node.left_at
    elif now is not None and (silent is None or silent > SILENT):
        if live:
            state = "unresponsive"
            reason = "no heartbeat from its agent, which may be killed, stopped or unreachable"
        else:
            over = status.finished is not None
            state = "gone"
            gone_at = node.seen
            reason = (
                "the run has finished"
                if over
                else "the job is not running, and the node did not report leaving"
            )
    elif node.unhealthy is not None:
        state = "quarantined"
        reason = f"its health check {node.unhealthy.error}"
    elif longest is not None:
        state = "quarantined"
        reason = longest.reason
    elif (deferred := deferred_growth(status)) is not None and node.node in deferred["nodes"]:
        reason = f"waiting, because {deferred['reason']}"
    return {
        "node": node.node,
        "host": node.host,
        "labels": dict(node.labels),
        "state": state,
        "up": node.up,
        "load": finite_or_none(node.heartbeat.load) if node.heartbeat else None,
        "standbys": node.heartbeat.standbys if node.heartbeat else None,
        "workers": sum(w.state not in GONE and w.state != "refused" for w in workers)
        if state != "gone"
        else 0,
        "members": sum(w.worker in members for w in workers),
        "restarts": node.restarts,
        "flaps": max(node.join_count - 1, 0),
        "held_until": until.get("flapping", 0.0),
        "quarantined_until": until.get("failing", 0.0),
        "reason": reason,
        "seen": node.seen,
        "silent": silent,
        "gone_at": gone_at,
    }
