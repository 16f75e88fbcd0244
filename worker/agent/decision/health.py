"""Decides when the agent runs the command of ``--health-check``, and what follows from the result.

The check runs when the node starts, after the node has caused a failure, and periodically for as
long as it fails. It starts only when the node has idle processes, which means that all previous
ranks have released their devices. The membership service assigns no ranks to the node in the
meantime; see ``services/membership/restart/health.py``.

An *attempt* is one launch of all ranks, and is identified by its generation. For example, if a
local rank crashes in attempt 5, `note_event` sets `required_generation` to 5, and `reconcile`
starts the check. If the check passes, `on_checked` sets `passed_generation` to 5, and the next
``node.ready`` reports that number. If it fails, the agent publishes ``node.unhealthy`` and retries.
"""

from __future__ import annotations

from dataclasses import replace

from reknit.events import Event, NodeUnhealthy, NumericalFaultReported, WorkerFailed, WorldChanged

from . import ranks
from .actions import CheckHealth, Post, PrintMessage
from .inputs import HealthChecked
from .state import AgentDecision, AgentState

RETRY_SECONDS = 60.0
"""Seconds from the end of a failed check to the start of the next one."""


def note_event(state: AgentState, event: Event) -> AgentState:
    """Track the job's attempts, and require a check if this node may have caused a failure."""
    health = state.health
    if health is None:
        return state

    match event:
        case WorldChanged(run=state.run, status="running"):
            health = replace(health, latest_attempt=max(health.latest_attempt, event.generation))
        case WorkerFailed() if _may_host_failed_rank(state, event):
            health = replace(health, required_generation=health.latest_attempt)
        case NumericalFaultReported(run=state.run) if _may_have_caused_numerical_fault(
            state, event
        ):
            attempt = min(event.generation, health.latest_attempt)
            health = replace(health, required_generation=max(health.required_generation, attempt))
    return replace(state, health=health)


def _may_host_failed_rank(state: AgentState, failure: WorkerFailed) -> bool:
    """Return whether the failed rank is local, or is unknown and could be local."""
    if failure.rank < 0:  # Only the failures of restart mode have a rank.
        return False
    if failure.unattributed:
        return not state.saving.was_excluded_from_attempt
    return state.record(failure.worker) is not None


def _may_have_caused_numerical_fault(state: AgentState, report: NumericalFaultReported) -> bool:
    return not state.saving.was_excluded_from_attempt and report.requires_health_check(state.node)


def reconcile(state: AgentState, now: float) -> AgentDecision:
    """Start the check if it is due. Called after every reducer input."""
    health = state.health
    if health is None or not health.is_due(now):
        return AgentDecision(state)
    is_between_attempts = state.phase == "running" and not state.in_attempt
    if not is_between_attempts or not ranks.idle_members(state):
        return AgentDecision(state)

    health = replace(health, running_generation=health.latest_attempt)
    decision = AgentDecision(replace(state, health=health), (CheckHealth(),))
    if state.is_health_check_failing:
        return decision  # Retries are not reported.
    return decision.then(PrintMessage("running the health check"))


def on_checked(state: AgentState, checked: HealthChecked) -> AgentDecision:
    """Let the node announce itself again if it has passed the check, or publish the failure."""
    health = state.health
    if health is None or health.running_generation is None:
        return AgentDecision(state)
    # Clearing `announced_members` makes the agent publish a new `node.ready` once the node is
    # healthy. During an attempt, the field lists the started ranks, and must be kept.
    if not state.in_attempt:
        state = state.with_restart(announced_members=())
    if checked.error is None:
        health = replace(
            health,
            passed_generation=health.running_generation,
            running_generation=None,
            retry_at=None,
        )
        return AgentDecision(
            replace(state, health=health), (PrintMessage("the health check passed"),)
        )

    was_already_failing = state.is_health_check_failing
    event = NodeUnhealthy(
        node=state.node, run=state.run, error=checked.error, output=checked.output
    )
    post = Post(event, f"unhealthy/{state.node}/{state.joined_seq}/{checked.now}")
    health = replace(health, running_generation=None, retry_at=checked.now + RETRY_SECONDS)
    decision = AgentDecision(replace(state, health=health), (post,))
    if was_already_failing:
        return decision  # The quarantine has already been reported.
    message = (
        f"{state.node} is quarantined, because its health check {checked.error}; the check is "
        f"repeated every {RETRY_SECONDS:g} s until it passes\n{checked.output}"
    )
    return decision.then(PrintMessage(message.rstrip()))
