"""Derives the state of a job's nodes from the event log. All functions are pure."""

from __future__ import annotations

from typing import Any, NamedTuple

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

from .status import GONE, UNRESPONSIVE_SECONDS, NodeStatus, Status, WorkerStatus, finite_or_none


def with_node(
    status: Status,
    event: AgentJoined | AgentLeft | NodeQuarantined,
    wall: float = 0.0,
    seq: int = 0,
) -> Status:
    """Apply an event that reports that a node joined, left or was quarantined."""
    node = status.nodes.get(event.node) or NodeStatus(event.node)
    match event:
        case AgentJoined():
            # The job resumes after all nodes had left, so earlier losses no longer apply.
            if status.interrupted:
                status = frozen.replace(status, lost={}, partitioned=frozenset())
            unhealthy = node.unhealthy if event.is_reregistration else None
            join_count = max(node.join_count, 1) if event.is_reregistration else node.join_count + 1
            node = frozen.replace(
                node,
                host=event.host,
                labels=event.labels,
                capacity=event.capacity,
                liveness_address=event.liveness_address or None,
                up=True,
                leave_reason="",
                left_at=0.0,
                lost=False,
                join_seq=seq,
                heartbeat=None,
                last_heartbeat=None,
                unhealthy=unhealthy,
                join_count=join_count,
            )
            # A repeated announcement comes from the same agent, whose workers are still running.
            if not event.is_reregistration:
                status = _mark_workers_dead(status, event.node, "its agent was restarted")
        case AgentLeft():
            live = _live_workers(status, event.node)
            if event.lost:
                live = [worker for worker in live if _has_joined(status, worker)]
            if lifecycle.is_stale_leave(event, node.join_seq or None, has_live_process=bool(live)):
                return status
            node = frozen.replace(
                node,
                up=False,
                leave_reason=event.reason,
                left_at=wall,
                lost=event.lost,
                heartbeat=None,
                last_heartbeat=None,
            )
            status = _mark_workers_dead(status, event.node, f"its node left: {event.reason}")
        case NodeQuarantined():
            node = frozen.replace(node, quarantines={**node.quarantines, event.cause: event})
    return _with_node_status(status, node)


def with_dead_agent(status: Status, address: str, wall: float) -> Status:
    """Mark a node and its ranks as lost, because its agent's address has refused a connection."""
    node = next(
        (node for node in status.nodes.values() if node.up and node.liveness_address == address),
        None,
    )
    if node is None:
        return status
    reason = "its agent has died"
    lost = {
        worker.worker: frozen.replace(worker, state="lost", note=reason, has_current_state=False)
        for worker in _live_workers(status, node.node)
    }
    status = frozen.replace(status, workers={**status.workers, **lost})
    return with_node(status, AgentLeft(node=node.node, reason=reason, lost=True), wall)


def with_health(status: Status, event: NodeUnhealthy | NodeReady) -> Status:
    """Record that a node has failed its health check, or that it is ready again."""
    node = status.nodes.get(event.node)
    unhealthy = event if isinstance(event, NodeUnhealthy) else None
    if node is None or node.unhealthy is unhealthy:
        return status
    return _with_node_status(status, frozen.replace(node, unhealthy=unhealthy))


def _live_workers(status: Status, node: str) -> list[WorkerStatus]:
    return [
        worker
        for worker in status.workers.values()
        if worker.node == node and worker.state not in GONE
    ]


def _has_joined(status: Status, worker: WorkerStatus) -> bool:
    """Return whether the job has accepted the worker's registration, or the worker uses leases."""
    return worker.state not in ("starting", "refused") or worker.worker in status.leases.nodes


def mark_node_found(status: Status, name: str) -> Status:
    """Mark a lost node as up again, because one of its workers has started or registered."""
    node = status.nodes.get(name)
    if node is None or not node.lost:
        return status
    return _with_node_status(
        status, frozen.replace(node, up=True, lost=False, leave_reason="", left_at=0.0)
    )


def _mark_workers_dead(status: Status, node: str, reason: str) -> Status:
    """Mark a node's workers as dead, except those that a membership change has yet to remove."""
    members = status.member_names
    workers = dict(status.workers)
    for worker in _live_workers(status, node):
        if worker.worker not in members:
            workers[worker.worker] = frozen.replace(
                worker, state="dead", note=reason, has_current_state=False, heartbeat=None
            )
    return frozen.replace(status, workers=workers)


def record_last_seen(status: Status, event: Event, wall: float) -> Status:
    """Record the time of a node's latest event.

    Events that other processes publish about the node are ignored.
    """
    node = status.nodes.get(getattr(event, "node", ""))
    is_reported_loss = isinstance(event, AgentLeft) and event.is_third_party_report
    from_other_process = is_reported_loss or isinstance(event, NodeQuarantined)
    if node is None or from_other_process:
        return status
    return _with_node_status(
        status, frozen.replace(node, last_event_at=max(node.last_event_at, wall))
    )


def count_exit(status: Status, worker: WorkerStatus, event: WorkerExited) -> Status:
    """Count an unexpected worker exit for its node.

    A script that exits successfully without joining is not counted.
    """
    node = status.nodes.get(event.node)
    if node is None or event.expected or worker.exit is not None:
        return status
    if worker.state in ("finished", "leaving"):
        return status
    if event.code == 0 and worker.state == "starting":
        return status
    return _with_node_status(status, frozen.replace(node, restarts=node.restarts + 1))


def _with_node_status(status: Status, node: NodeStatus) -> Status:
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
    return [
        _describe_node(status, node, now, wall, live=live)
        for _, node in sorted(status.nodes.items())
    ]


def deferred_growth(status: Status) -> dict[str, Any] | None:
    """Return the `nodes` that wait for a restart, with the `reason` and the time `until`."""
    deferred = status.restart.deferred_growth
    if deferred is None or status.world is None or status.finished is not None:
        return None
    waiting = [name for name in deferred.nodes if name in status.nodes and status.nodes[name].up]
    if not waiting or deferred.generation != status.world.generation:
        return None
    return {"nodes": waiting, "reason": deferred.reason, "until": deferred.until}


class _NodeCondition(NamedTuple):
    state: str
    reason: str = ""
    gone_at: float = 0.0


def _condition_without_heartbeats(
    status: Status, node: NodeStatus, *, live: bool
) -> _NodeCondition:
    if live:
        reason = "no heartbeat from its agent, which may be killed, stopped or unreachable"
        return _NodeCondition("unresponsive", reason)
    reason = "the job is not running, and the node did not report leaving"
    if status.finished is not None:
        reason = "the run has finished"
    return _NodeCondition("gone", reason, node.last_event_at)


def _condition_while_up(status: Status, node: NodeStatus, wall: float | None) -> _NodeCondition:
    """Return whether a responsive node is quarantined, waits for a resize, or is simply up."""
    if node.unhealthy is not None:
        return _NodeCondition("quarantined", f"its health check {node.unhealthy.error}")
    if node.quarantines and wall is not None:
        longest = max(node.quarantines.values(), key=lambda quarantine: quarantine.until)
        if longest.until > wall:
            return _NodeCondition("quarantined", longest.reason)
    deferred = deferred_growth(status)
    if deferred is not None and node.node in deferred["nodes"]:
        return _NodeCondition("up", f"waiting, because {deferred['reason']}")
    return _NodeCondition("up")


def _describe_node(
    status: Status, node: NodeStatus, now: float | None, wall: float | None, *, live: bool
) -> dict[str, Any]:
    """Return one entry of the result of `nodes`, which documents the arguments and keys."""
    silent = None
    if now is not None and node.last_heartbeat is not None:
        silent = max(now - node.last_heartbeat, 0.0)
    has_recent_heartbeat = silent is not None and silent <= UNRESPONSIVE_SECONDS
    if not node.up:
        condition = _NodeCondition("gone", node.leave_reason, node.left_at)
    elif now is None or has_recent_heartbeat:
        condition = _condition_while_up(status, node, wall)
    else:
        condition = _condition_without_heartbeats(status, node, live=live)

    worker_count = 0
    if condition.state != "gone":
        worker_count = sum(worker.state != "refused" for worker in _live_workers(status, node.node))
    member_count = 0
    if status.finished is None:
        member_count = sum(worker.node == node.node for worker in status.members)

    until = {cause: quarantine.until for cause, quarantine in node.quarantines.items()}
    load = finite_or_none(node.heartbeat.load) if node.heartbeat else None
    standbys = node.heartbeat.standbys if node.heartbeat else None
    return {
        "node": node.node,
        "host": node.host,
        "labels": dict(node.labels),
        "state": condition.state,
        "up": node.up,
        "load": load,
        "standbys": standbys,
        "workers": worker_count,
        "members": member_count,
        "restarts": node.restarts,
        "flaps": max(node.join_count - 1, 0),
        "held_until": until.get("flapping", 0.0),
        "quarantined_until": until.get("failing", 0.0),
        "reason": condition.reason,
        "seen": node.last_event_at,
        "silent": silent,
        "gone_at": condition.gone_at,
    }
