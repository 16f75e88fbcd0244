"""Adopts the attempt of a run that continues in a new event log. See `runs`."""

from __future__ import annotations

from reknit.events import (
    NodeReady,
    WorldChanged,
)
from reknit.job.run.sizes import is_usable
from reknit.services.membership.observations import node_key
from reknit.services.membership.state import MembershipState

from .state import Attempt, RestartState


def inherit_attempt(
    state: MembershipState[RestartState], attempt: Attempt, world: WorldChanged
) -> None:
    """Adopt the attempt that was running when the broker lost its event log.

    A script that is known to resume restarts, because the reports of its ranks are lost. The ranks
    of any other script keep running, and their agents repeat the exits so far.
    """
    log_state = state.log_state
    log_state.reset_rollbacks(world.numerical_checks)
    if is_usable(log_state.size_limits, attempt.size):
        log_state.set_fallback(attempt)  # It is assumed to have trained.
    # An agent that has missed the original start still offers the attempt's processes as idle. It
    # starts them when it reads `world`.
    members = set(world.members)
    log_state.ready = {
        node: report
        for node, report in log_state.ready.items()
        if members.isdisjoint(report.members)
    }

    if log_state.spec.known_to_resume:
        has_moved = log_state.spec.fails_over
        reason = "the control plane has moved" if has_moved else "the event log was lost"
        attempt.planned_stop_reason = reason
        for node in attempt.by_node:
            attempt.lose(node, reason)
        return
    for departure in log_state.inherited_reports:
        attempt.record_departure(departure, is_inherited=True)
    for node in list(attempt.running):
        if node in log_state.ready:  # A node with new idle processes no longer runs the old ranks.
            attempt.lose(node, "its agent was restarted")
        elif node not in log_state.nodes:  # It may never register with the new log.
            state.local.start_monitoring(node_key(node))


def has_missed_start(log_state: RestartState, ready: NodeReady) -> bool:
    """Return whether a node offers processes that are already ranks of the inherited attempt."""
    attempt = log_state.attempt
    if not (log_state.is_inherited and attempt and ready.node in attempt.running):
        return False
    return set(ready.members).issubset(attempt.members)
