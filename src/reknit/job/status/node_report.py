"""Describes a job's nodes as JSON-serializable values. All functions are pure."""

from __future__ import annotations

from typing import Any, NamedTuple

from .nodes import live_workers
from .status import UNRESPONSIVE_SECONDS, NodeStatus, Status, finite_or_none


def describe_nodes(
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
        - `held_until`, `quarantined_until`: The Unix time at which the quarantine for flapping, and
          that for repeated failures, ends, or 0.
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
    """Return one entry of `describe_nodes`, which documents the arguments and keys."""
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
        worker_count = sum(worker.state != "refused" for worker in live_workers(status, node.node))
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
