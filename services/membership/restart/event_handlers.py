"""Applies the events of a job in restart mode to `LogState.attempts`.

An *attempt* is one launch of all ranks. This module only records events, and `reconfiguration`
decides which event to publish next. An attempt in which a rank crashes is recorded as follows:

    NodeReady                The node has an idle process for each rank, and is added to `ready`.
    WorldChanged (running)   A new `Attempt` becomes `latest`, and its nodes leave `ready`.
    WorkerExited             The crash is added to the attempt's `exits`.
    WorldChanged (paused)    The attempt is `stopping`, and the agents stop the remaining ranks.
    WorkerExited, ...        After the last exit, the attempt's progress is recorded.
    WorkerFailed             The root cause is known, and `handle_failure` decides on a retry.
"""

from __future__ import annotations

from dataclasses import replace

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    HistoryChanged,
    NodePrepared,
    NodeReady,
    NodeResizing,
    NumericalFaultReported,
    ResizePlanned,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.run.retries import spec_after
from reknit.services.membership.attempts import Attempt, Attempts, Rollbacks
from reknit.services.membership.participants import key_of
from reknit.services.membership.state import LogState
from reknit.services.membership.state_updates import put, without

from . import health, requested_restarts, resize_plan, rollbacks, world_sizes
from .progress import made_progress
from .retries import handle_failure


def apply(log_state: LogState, event: Event, seq: int) -> LogState:
    """Update the restart-mode state of a job with one event.

    The caller must first pass the event to `apply_event`, so that `log_state` already has the
    generation of a `WorldChanged`, and the departure of an `AgentLeft`.

    The event then updates the attempt itself, so that the handlers for health checks, requested
    restarts and world sizes see its result. An ended attempt is evaluated last, because that
    depends on all of them. Return the same object if no handler applies to the event.
    """
    if not log_state.open or log_state.mode == "ring":
        return log_state

    if (spec := spec_after(log_state.settings, event)) is not log_state.spec:
        log_state = replace(log_state, spec=spec)
    before = log_state.attempts.latest
    if before is None and isinstance(event, WorldChanged) and event.run == log_state.run:
        log_state = _with_omitted_attempts(log_state, event)

    attempts = _apply_to_attempts(log_state, event, seq)
    attempts = health.apply(attempts, event, log_state.run)
    attempts = requested_restarts.apply(attempts, event, log_state.run)
    attempts = world_sizes.apply(attempts, event, log_state.run)
    if attempts is log_state.attempts:
        return log_state

    log_state = replace(log_state, attempts=attempts)
    attempt = attempts.latest
    if before is None or attempt is None:
        return log_state
    return _evaluate_if_ended(log_state, before, attempt)


def _evaluate_if_ended(log_state: LogState, before: Attempt, attempt: Attempt) -> LogState:
    """Record the progress and the failure of an attempt, once each, after its ranks have exited."""
    if attempt.is_running:
        return log_state
    if before.is_running:
        log_state = _record_end(log_state, attempt)

    if _final_failure(before) is None and (failure := _final_failure(attempt)):
        log_state = handle_failure(log_state, attempt, failure)
    return log_state


def _final_failure(attempt: Attempt) -> WorkerFailed | None:
    """Return the root cause of an attempt once it is published and all ranks have exited.

    A hang is published before the exits, and any other failure after them. The retry decision needs
    both, so it is made for the one event that completes this condition.
    """
    return None if attempt.is_running else attempt.failure


def _with_omitted_attempts(log_state: LogState, world: WorldChanged) -> LogState:
    """Initialize the run's totals, such as its restarts, from the first membership that is read.

    That membership need not be the run's first. A service that starts late skips old attempts, and
    the broker may have lost its event log. Each `WorldChanged` therefore repeats the totals.
    """
    attempts = replace(
        log_state.attempts,
        worked_seconds=world.worked_seconds,
        restarts_without_progress=world.restarts_without_progress,
        rollbacks=Rollbacks(world.numerical_checks),
    )
    return replace(log_state, attempts=attempts, restarts=max(log_state.restarts, world.restarts))


def _apply_to_attempts(log_state: LogState, event: Event, seq: int) -> Attempts:  # noqa: C901, PLR0911, PLR0912 - one case per event type
    """Apply an event that makes a node ready, or that starts, stops or resizes an attempt."""
    attempts = log_state.attempts
    is_inherited = log_state.generation < log_state.generation_base
    match event:
        case NodeReady(run=log_state.run) if is_inherited and _offers_ranks(attempts, event):
            return attempts  # The agent has missed the start, and reads it in the new log.
        case NodeReady(run=log_state.run):
            attempts = _record_node_exit(attempts, event.node, "its agent restarted the ranks")
            return replace(
                attempts,
                dead_agents=attempts.dead_agents - {event.node},
                ready_seqs=put(attempts.ready_seqs, event.node, seq),
                ready=put(attempts.ready, event.node, event),
            )
        case AgentJoined(run=log_state.run, is_reregistration=False):
            attempts = replace(attempts, dead_agents=attempts.dead_agents - {event.node})
            return _record_node_exit(attempts, event.node, "its agent was restarted")
        case AgentLeft() if log_state.has_left(event.node):
            return _record_node_exit(attempts, event.node, event.reason or "its agent exited")
        case WorldChanged(run=log_state.run, mode="restart", generation=log_state.generation):
            attempts = replace(attempts, awaiting=event.awaiting)
            if event.status == "running":
                return _record_start(log_state, attempts, event)
            return _record_stop(attempts, event)
        case ResizePlanned() | NodePrepared() | NodeResizing() if attempts.latest is not None:
            return replace(attempts, latest=resize_plan.apply(attempts.latest, event))
        case WorkerFailed() if event.is_root_cause:
            return _record_failure(attempts, event)
        case WorkerLeaving() | WorkerExited():
            if is_inherited:
                attempts = replace(attempts, inherited_reports=(*attempts.inherited_reports, event))
            return _on_worker_event(attempts, event, is_inherited=is_inherited)
        case NumericalFaultReported(run=log_state.run):
            return rollbacks.apply(attempts, event)
        case HistoryChanged(run=log_state.run):
            return rollbacks.cancel_replay(attempts)
        case WorkerUnreachable(refused=True):
            return _record_dead_agent(log_state, event.address)
    return attempts


def _offers_ranks(attempts: Attempts, ready: NodeReady) -> bool:
    """Return whether a node offers processes that are already ranks of the running attempt."""
    attempt = attempts.latest
    if attempt is None or not attempt.is_running_on(ready.node):
        return False
    return set(ready.members).issubset(attempt.members)


def _record_dead_agent(log_state: LogState, address: str) -> Attempts:
    """Record that an agent's port has refused a connection.

    The kernel kills the ranks of an agent that has died.
    """
    attempts = log_state.attempts
    for name, node in log_state.nodes.items():
        if node.liveness_address == address:
            attempts = _record_node_exit(attempts, name, "its agent has died")
            attempts = replace(attempts, dead_agents=attempts.dead_agents | {name})
    return attempts


def _record_node_exit(attempts: Attempts, node: str, reason: str) -> Attempts:
    """Record that all processes of a node have terminated, for example with its agent."""
    attempt = attempts.latest
    if attempt is not None and attempt.is_running_on(node):
        attempt = replace(attempt, lost=put(attempt.lost, node, reason))
    return replace(attempts, latest=attempt, ready=without(attempts.ready, node))


def _record_start(log_state: LogState, attempts: Attempts, world: WorldChanged) -> Attempts:
    if log_state.is_inherited(world):
        attempts = _with_inherited_attempt(log_state, attempts, world)
    else:
        attempts = _with_new_attempt(attempts, world, log_state.clock)
    # A service that skips old events must still read the `NodeReady` of each remaining spare.
    spare_seqs = tuple(attempts.ready_seqs[node] for node in attempts.ready)
    return replace(attempts, spare_announcements=spare_seqs)


def _with_new_attempt(attempts: Attempts, world: WorldChanged, at: float) -> Attempts:
    """Create the attempt that `world` starts, which consumes its nodes' idle processes."""
    members = set(world.members)
    used = {node for node, report in attempts.ready.items() if members.issuperset(report.members)}
    # If a node's processes changed while this event was being published, its agent does not start
    # them.
    outdated = {
        member.node: f"the processes on {member.node} have changed"
        for member in world.members
        if member.node not in used
    }
    stop_reason = next(iter(outdated.values()), None)
    attempt = Attempt(
        world.generation,
        world.members,
        lost=outdated,
        planned_stop_reason=stop_reason,
        started_at=at,
    )
    ready = {node: report for node, report in attempts.ready.items() if node not in used}
    return replace(attempts, latest=attempt, ready=ready)


def _with_inherited_attempt(
    log_state: LogState, attempts: Attempts, world: WorldChanged
) -> Attempts:
    """Record the attempt that was running when the broker lost its event log.

    `world` is the attempt's original start, published again in the new log. A script that is known
    to resume restarts, because the reports of its ranks are lost. Marking all nodes as lost ends
    the attempt, and the planned stop does not count as a failure. The ranks of any other script
    keep running, and their agents repeat the exits so far.
    """
    attempt = Attempt(world.generation, world.members, started_at=log_state.clock)
    # An agent that missed the original start still offers this attempt's processes as idle. It
    # starts them when it reads `world`, so they are not available for the next attempt.
    ready = {
        node: report
        for node, report in attempts.ready.items()
        if set(report.members).isdisjoint(world.members)
    }
    attempts = world_sizes.inherit(attempts, attempt, world)
    attempts = replace(
        attempts, latest=attempt, ready=ready, rollbacks=Rollbacks(world.numerical_checks)
    )
    if log_state.settings.known_to_resume:
        reason = "the event log was lost"
        lost = {member.node: reason for member in world.members}
        return replace(attempts, latest=replace(attempt, lost=lost, planned_stop_reason=reason))

    for report in attempts.inherited_reports:
        attempts = _on_worker_event(attempts, report, is_inherited=True)
    for node in ready:  # A node with new idle processes no longer runs the old ranks.
        attempts = _record_node_exit(attempts, node, "its agent was restarted")
    return replace(attempts, ready=ready)


def _record_stop(attempts: Attempts, world: WorldChanged) -> Attempts:
    """Mark the latest attempt as stopping, and record the reasons that `world` gives."""
    if world.missing_nodes:
        attempts = replace(attempts, join_timeout_reason=world.reason)
    attempt = attempts.latest
    if attempt is None:
        return attempts
    if world.retry_at is not None:
        attempt = replace(attempt, retry_at=world.retry_at)
    if world.planned and not attempt.planned_stop_reason:
        attempt = replace(attempt, planned_stop_reason=world.reason)

    newly_lost = {evidence.about: evidence.detail for evidence in world.evidence}
    attempt = replace(attempt, stopping=True, lost={**attempt.lost, **newly_lost})
    return replace(attempts, latest=attempt)


def _on_worker_event(
    attempts: Attempts, event: WorkerLeaving | WorkerExited, *, is_inherited: bool
) -> Attempts:
    """Record that a process leaves or has exited, which may start a planned stop."""
    process = event.worker, event.incarnation
    ready = attempts.ready
    # Only running ranks announce that they leave, so only an exit can affect the idle processes of
    # a node.
    if isinstance(event, WorkerExited) and event.node in ready:
        idle_processes = {key_of(member) for member in ready[event.node].members}
        if process in idle_processes:
            ready = without(ready, event.node)

    attempt = attempts.latest
    if attempt is not None and attempt.rank_of(*process) is not None:
        if isinstance(event, WorkerExited):
            attempt = replace(attempt, exits=put(attempt.exits, event.worker, event))
        # In a new event log, the exit of a stopped rank can precede the failure that has caused it.
        may_start_stop = isinstance(event, WorkerLeaving) or not is_inherited
        if may_start_stop and not attempt.has_reason_to_stop:
            attempt = replace(
                attempt,
                planned_stop_reason=_reason_to_stop(event),
                is_stopped_by_node=isinstance(event, WorkerLeaving),
            )
    return replace(attempts, latest=attempt, ready=ready)


def _reason_to_stop(event: WorkerLeaving | WorkerExited) -> str | None:
    """Return why an event stops an attempt in which nothing has failed, or ``None``."""
    if isinstance(event, WorkerLeaving):
        return event.reason
    # An agent that has not yet received the ranks' assignment stops its idle processes without
    # `worker.leaving`.
    if event.expected and event.code != 0:
        return f"node {event.node} stopped its processes during the start"
    return None


def _record_failure(attempts: Attempts, failure: WorkerFailed) -> Attempts:
    attempt = attempts.latest
    if attempt is None or attempt.failure is not None:
        return attempts
    if attempt.rank_of(failure.worker, failure.incarnation) is None:
        return attempts
    return replace(attempts, latest=replace(attempt, failure=failure))


def _record_end(log_state: LogState, attempt: Attempt) -> LogState:
    """Record an ended attempt's world size and work time. Its progress clears earlier failures."""
    # The time for which the ranks may have hung is not progress.
    seconds = log_state.clock - attempt.started_at - log_state.settings.stuck_after
    attempts = world_sizes.record_end(log_state, attempt)
    attempts = replace(attempts, worked_seconds=attempts.worked_seconds + attempt.worked_seconds)
    if made_progress(attempt, attempts.last_steps, seconds):
        attempts = attempts.without_failures()
    return replace(log_state, attempts=attempts)
