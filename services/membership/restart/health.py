"""Tracks which nodes have failed their health check, or still have to pass it.

A node usually announces new processes before the service has named the root cause of a failure. The
node's agent therefore cannot delay its announcement. Instead, each ``node.ready`` states how recent
the node's last successful check is, and the agent publishes the event again after the next one. See
``worker/agent/decision/health.py``.
"""

from __future__ import annotations

from dataclasses import replace

from reknit.events import AgentJoined, Event, NodeReady, NodeUnhealthy, WorkerFailed
from reknit.services.membership.attempts import Attempts
from reknit.services.membership.state_updates import without


def apply(attempts: Attempts, event: Event, run: str) -> Attempts:
    """Update the nodes' health with an event that the latest attempt already includes."""
    attempt = attempts.latest
    match event:
        # The attempt stores this very event only if it has accepted it as its root cause.
        case WorkerFailed() if attempt is not None and attempt.failure is event:
            suspected = {member.node: attempt.generation for member in attempt.suspects}
            return replace(attempts, blamed={**attempts.blamed, **suspected})
        case NodeUnhealthy() if event.run == run:
            if attempt is not None and event.node in attempt.nodes:
                attempt = replace(attempt, has_unhealthy_node=True)
            ready = without(attempts.ready, event.node)
            unhealthy = attempts.unhealthy | {event.node}
            return replace(attempts, latest=attempt, ready=ready, unhealthy=unhealthy)
        case AgentJoined(is_reregistration=False) if event.run == run:
            # A new agent checks its node in any case.
            blamed = without(attempts.blamed, event.node)
            unhealthy = attempts.unhealthy - {event.node}
            return replace(attempts, blamed=blamed, unhealthy=unhealthy)
        case NodeReady() if event.run == run and event.node in attempts.unhealthy:
            return replace(attempts, unhealthy=attempts.unhealthy - {event.node})
    return attempts


def being_checked(attempts: Attempts) -> set[str]:
    """Return the ready nodes that must pass their health check before they start ranks."""
    return {
        node
        for node, report in attempts.ready.items()
        if report.awaits_health_check(attempts.blamed.get(node, 0))
    }
