"""Decides when the agent runs the command of ``--health-check``, and what follows from the result.

The check runs when the node starts, after the node has caused a failure, and periodically for as
long as it fails. It starts only when the node has idle processes, which means that all previous
ranks have released their devices. The membership service assigns no ranks to the node in the
meantime; see ``services/membership/restart/health.py``.
"""

from __future__ import annotations

from dataclasses import replace

from reknit.events import Event, NodeUnhealthy, NumericalFaultReported, WorkerFailed, WorldChanged

from . import ranks
from .state import CheckHealth, Decision, HealthChecked, Post, Report, State

RETRY_SECONDS = 60.0
"""Seconds from the end of a failed check to the start of the next one."""


def note_event(state: State, event: Event) -> State:
    """Track the attempts of the job, and require a check if this node may be the root cause of a failure."""
    health = state.health
    if health is None:
        return state
    if isinstance(event, WorldChanged) and event.run == state.run and event.status == "running":
        health = replace(health, latest_attempt=max(health.latest_attempt, event.generation))
    elif isinstance(event, WorkerFailed) and event.rank >= 0 and _is_suspected(state, event):
        health = replace(health, required=health.latest_attempt)
    elif isinstance(event, NumericalFaultReported) and _may_have_caused(state, event):
        health = replace(
            health, required=max(health.required, min(event.generation, health.latest_attempt))
        )
    return replace(state, health=health)


def _is_suspected(state: State, failure: WorkerFailed) -> bool:
    if failure.unattributed:
        return not state.saving.is_spare
    return state.record(failure.worker) is not None


def _may_have_caused(state: State, report: NumericalFaultReported) -> bool:
    return (
        report.run == state.run
        and not state.saving.is_spare
        and report.requires_health_check(state.node)
    )


def reconcile(state: State, now: float) -> Decision:
    """Start the check if it is due. Called after every reducer input."""
    health = state.health
    if health is None or health.running is not None or state.attempt or state.mode != "running":
        return Decision(state)
    is_due = health.passed < health.required if health.retry_at is None else now >= health.retry_at
    if not is_due or not ranks.idle_members(state):
        return Decision(state)
    decision = Decision(
        replace(state, health=replace(health, running=health.latest_attempt)), (CheckHealth(),)
    )
    return (
        decision.then(Report("running the health check")) if health.retry_at is None else decision
    )


def on_checked(state: State, checked: HealthChecked) -> Decision:
    """Let the node announce itself again if it has passed the check, and otherwise publish the failure."""
    health = state.health
    if health is None or health.running is None:
        return Decision(state)
    # The ranks of a failing run may be saving its snapshot, in which case `announced` still
    # describes them.
    state = state if state.attempt else replace(state, announced=())
    if not checked.error:
        health = replace(health, passed=health.running, running=None, retry_at=None)
        return Decision(replace(state, health=health), (Report("the health check passed"),))
    event = NodeUnhealthy(
        node=state.node, run=state.run, error=checked.error, output=checked.output
    )
    decision = Decision(
        replace(state, health=replace(health, running=None, retry_at=checked.now + RETRY_SECONDS)),
        (Post(event, f"unhealthy/{state.node}/{state.joined}/{checked.now}"),),
    )
    if health.retry_at is not None:
        return decision
    message = (
        f"{state.node} is quarantined, because its health check {checked.error}; the check is "
        f"repeated every {RETRY_SECONDS:g} s until it passes\n{checked.output}"
    )
    return decision.then(Report(message.rstrip()))
