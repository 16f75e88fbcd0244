"""Tracks which nodes of a job in restart mode have failed their health check, or still have to pass it.

A node usually announces new processes before the service has named the root cause of a failure. The
node's agent therefore cannot delay its announcement. Instead, each ``node.ready`` says how recent
the node's last successful check is, and the agent publishes the event again after the next one. See
``worker/agent/decision/health.py``.
"""

from __future__ import annotations

import dataclasses

from reknit.events import AgentJoined, Event, NodeReady, NodeUnhealthy, WorkerFailed
from reknit.services.membership.state import Attempts


def apply(attempts: Attempts, event: Event, run: str) -> Attempts:
    """Update the health of the nodes with an event that has already been applied to the latest attempt."""
    attempt = attempts.latest
    match event:
        case WorkerFailed() if attempt is not None and attempt.failure is event:
            suspected = {member.node: attempt.generation for member in attempt.suspects}
            return dataclasses.replace(attempts, blamed={**attempts.blamed, **suspected})
        case NodeUnhealthy() if event.run == run:
            if attempt is not None and event.node in attempt.nodes:
                attempts = dataclasses.replace(
                    attempts, latest=dataclasses.replace(attempt, has_unhealthy_node=True)
                )
            ready = {node: report for node, report in attempts.ready.items() if node != event.node}
            return dataclasses.replace(
                attempts, ready=ready, unhealthy=attempts.unhealthy | {event.node}
            )
        case AgentJoined(again=0) if event.run == run:  # A new agent checks its node in any case.
            blamed = {
                node: generation
                for node, generation in attempts.blamed.items()
                if node != event.node
            }
            return dataclasses.replace(
                attempts, blamed=blamed, unhealthy=attempts.unhealthy - {event.node}
            )
        case NodeReady() if event.run == run and event.node in attempts.unhealthy:
            return dataclasses.replace(attempts, unhealthy=attempts.unhealthy - {event.node})
    return attempts


def being_checked(attempts: Attempts) -> set[str]:
    """Return the nodes that have idle processes, but must pass their health check before they start ranks."""
    return {
        node
        for node, report in attempts.ready.items()
        if report.checked is not None and report.checked < attempts.blamed.get(node, 0)
    }
