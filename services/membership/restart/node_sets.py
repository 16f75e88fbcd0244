"""Classifies the nodes of a job in restart mode by whether they respond and may run ranks.

A node can be in several of these sets:

    present       It has joined, and has neither left nor been declared lost.
    joined        Present, and its agent is not known to have exited.
    staying       Present, and not being drained.
    gone          Its agent has disconnected, or its heartbeats have timed out.
    live          Staying and not gone, without a failed health check or a target of zero ranks.
    lost          The service has stopped waiting for it. `Attempt.lost` records this for the ranks
                  of one attempt, and `Node.lost` for the node itself.
    unresponsive  Lost, gone or late with its heartbeats, but its agent may still be running.
    usable        Live, joined and not unresponsive. Once no rank has run for `RETURN_TIMEOUT`, the
                  node must also be ready to start ranks. Only these nodes count toward
                  ``--nnodes``.
"""

from __future__ import annotations

from reknit.services.membership.local_state import LocalObservations, node_key
from reknit.services.membership.observations import node_is_gone
from reknit.services.membership.state import LogState

# Seconds without heartbeats after which a node is unresponsive. If the ranks are being stopped
# anyway, it is also declared lost that early, because a mistake then costs no additional restart.
SUSPECT_AFTER = 2.0
# Seconds for which a restart waits for a healthy node that ran ranks before to prepare its new
# processes. This exceeds the time for which an agent waits for the killed children of its ranks to
# release their devices.
RETURN_TIMEOUT = 150.0


def joined_nodes(log_state: LogState) -> set[str]:
    """Return the present nodes whose agents are not known to have exited."""
    return log_state.present_nodes.keys() - log_state.attempts.dead_agents


def live_nodes(log_state: LogState, local: LocalObservations, now: float) -> set[str]:
    """Return the nodes that may run ranks and are not gone. Their heartbeats may be late."""
    healthy = log_state.staying_nodes.keys() - log_state.attempts.unhealthy
    wanted = {name for name in healthy if log_state.targets.get(name) != 0}
    return {name for name in wanted if not node_is_gone(local, name, now)}


def unresponsive_nodes(log_state: LogState, local: LocalObservations, now: float) -> set[str]:
    """Return the nodes that send no heartbeats, but whose agents are not known to have exited."""
    unresponsive = {name for name, node in log_state.nodes.items() if node.lost}
    for name in log_state.present_nodes:
        if node_is_gone(local, name, now) or _lags_behind(local, name):
            unresponsive.add(name)
    return unresponsive - log_state.attempts.dead_agents


def _lags_behind(local: LocalObservations, node: str) -> bool:
    """Return whether a node's latest heartbeat is `SUSPECT_AFTER` older than the job's latest.

    When this service resumes after a suspension, all heartbeat timeouts restart, and `node_is_gone`
    temporarily reports a dead node as alive. The times of receipt are not reset, so this comparison
    still finds the node.
    """
    received_at = last_heartbeat_at(local, node)
    latest = local.liveness.last_heartbeat
    if received_at is None or latest is None:
        return False
    return latest - received_at > SUSPECT_AFTER


def last_heartbeat_at(local: LocalObservations, node: str) -> float | None:
    """Return when a node's latest heartbeat arrived, or ``None`` until an interval is recorded."""
    window = local.liveness.heartbeat_windows.get(node_key(node))
    if window is None or not window.intervals:
        return None
    return window.last_received


def usable_nodes(log_state: LogState, local: LocalObservations, now: float) -> set[str]:
    """Return the nodes that count toward the minimum of ``--nnodes``."""
    usable = live_nodes(log_state, local, now) & joined_nodes(log_state)
    usable -= unresponsive_nodes(log_state, local, now)
    # An agent can send heartbeats although it never starts a process, for example if an import
    # hangs. Such a node stops counting after the timeout, so that the job does not wait forever.
    idle_since = local.restart.idle_since
    if idle_since is not None and now - idle_since > RETURN_TIMEOUT:
        usable.intersection_update(log_state.attempts.ready)
    return usable
