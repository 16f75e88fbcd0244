"""Derives the state of a job's nodes from the event log. All functions are pure.

Each node has an *agent*, the process that starts its workers. A node is up from `AgentJoined` until
`AgentLeft`. If the node becomes unresponsive, the membership service publishes `AgentLeft` with
`lost` set. A lost node may only have been disconnected, so it can return without joining again.

`wall` is the Unix time at which an event was published, and `seq` is its sequence number.
"""

from __future__ import annotations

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

from .status import GONE, NodeStatus, Status, WorkerStatus


def with_node(
    status: Status, event: AgentJoined | AgentLeft | NodeQuarantined, wall: float, seq: int
) -> Status:
    """Apply an event that reports that a node joined, left or was quarantined."""
    node = status.nodes.get(event.node) or NodeStatus(event.node)
    match event:
        case AgentJoined():
            return _with_joined_agent(status, node, event, seq)
        case AgentLeft():
            return _with_departed_agent(status, node, event, wall)
        case NodeQuarantined():
            quarantines = {**node.quarantines, event.cause: event}
            return _with_node_status(status, frozen.replace(node, quarantines=quarantines))


def _with_joined_agent(status: Status, node: NodeStatus, event: AgentJoined, seq: int) -> Status:
    """Mark a node as up. Its quarantines and its count of restarts remain."""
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
    # An agent reregisters after the broker has lost its event log, and its workers keep
    # running. Any other join is from a new agent, which has none of the old workers.
    if not event.is_reregistration:
        status = _mark_workers_dead(status, event.node, "its agent was restarted")
    return _with_node_status(status, node)


def _with_departed_agent(status: Status, node: NodeStatus, event: AgentLeft, wall: float) -> Status:
    """Mark a node as down, unless the event is about an earlier agent or a worker refutes it."""
    live = live_workers(status, event.node)
    if event.lost:
        # Only a worker that has joined the job refutes the loss. A worker that was still
        # starting when its node failed would otherwise keep the node up indefinitely.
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
    # The workers are marked first, because the departure would mark some of them as dead instead.
    lost = {
        worker.worker: frozen.replace(worker, state="lost", note=reason, has_current_state=False)
        for worker in live_workers(status, node.node)
    }
    status = frozen.replace(status, workers={**status.workers, **lost})
    departure = AgentLeft(node=node.node, reason=reason, lost=True)
    return _with_departed_agent(status, node, departure, wall)


def with_health(status: Status, event: NodeUnhealthy | NodeReady) -> Status:
    """Record that a node has failed its health check, or that it is ready again."""
    node = status.nodes.get(event.node)
    unhealthy = event if isinstance(event, NodeUnhealthy) else None
    if node is None or node.unhealthy is unhealthy:
        return status
    return _with_node_status(status, frozen.replace(node, unhealthy=unhealthy))


def live_workers(status: Status, node: str) -> list[WorkerStatus]:
    """Return the workers of a node that have not finished, died or been lost."""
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
    for worker in live_workers(status, node):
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
    """Add an unexpected exit to the `restarts` of a node, whether or not a restart follows.

    `worker` must be the worker's status from before the event.
    """
    node = status.nodes.get(event.node)
    is_duplicate = worker.exit is not None
    is_graceful = event.expected or worker.state in ("finished", "leaving")
    succeeded_without_joining = event.code == 0 and worker.state == "starting"
    if node is None or is_duplicate or is_graceful or succeeded_without_joining:
        return status
    return _with_node_status(status, frozen.replace(node, restarts=node.restarts + 1))


def _with_node_status(status: Status, node: NodeStatus) -> Status:
    return frozen.replace(status, nodes={**status.nodes, node.node: node})
