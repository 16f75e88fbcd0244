"""Membership decisions for restart mode, as pure functions of the event log and of heartbeats.

A run in restart mode is a sequence of attempts. Each attempt passes through these steps:

1. Agents publish ``node.ready`` when they have an idle process for each of their ranks.
2. When enough nodes are ready, a running ``world.changed`` assigns the ranks, and the agents start
   them.
3. When a rank fails, a node is lost or the size must change, a paused ``world.changed`` stops all
   ranks.
4. When all ranks have exited, ``worker.failed`` names the root cause. Waiting for all exits means
   that the order in which a failure and its consequences were reported does not matter.
5. The run finishes, or continues at step 1. The agents save the latest snapshot of ``reknit.State``
   before they exit.

See docs/design/restart-mode.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Literal

import msgspec

from reknit._utils.formatting import format_count, format_names
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    Evidence,
    GrowthDeferred,
    HistoryChanged,
    JobFinished,
    Member,
    NodePrepared,
    NodeReady,
    NodeResizing,
    NumericalFaultReported,
    ResizePlanned,
    SizeLimited,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.run import sizes
from reknit.job.run.hangs import find_hang
from reknit.services.membership import quarantine
from reknit.services.membership.admission import quarantined_nodes
from reknit.services.membership.failure_series import FailureSeries
from reknit.services.membership.observations import node_is_gone
from reknit.services.membership.state import (
    Attempt,
    Attempts,
    LocalObservations,
    LogState,
    MembershipState,
    Rollbacks,
    put,
)

from . import (
    growth,
    health,
    missing_nodes,
    node_selection,
    requested_restarts,
    resize_plan,
    rollbacks,
    world_sizes,
)
from .missing_nodes import RETURN_TIMEOUT, live_nodes
from .progress import made_progress, steps_reached
from .root_cause import hang_failure, root_cause

# Seconds without enough ready nodes before the service publishes what it is waiting for.
_ANNOUNCE_AFTER = 1.0
_MAX_NAMES = 8

Proposal = WorldChanged | WorkerFailed | JobFinished | SizeLimited | ResizePlanned | GrowthDeferred


# ----------------------------------------------------------------------------------------------------- the event log


def apply(log_state: LogState, event: Event, seq: int) -> LogState:
    """Update the restart-mode state of a job with one event.

    Return the same object if the event has no effect.
    """
    if not log_state.open or log_state.mode == "ring":
        return log_state
    before = log_state.attempts.latest
    if before is None and isinstance(event, WorldChanged) and event.run == log_state.run:
        log_state = _with_omitted_attempts(log_state, event)
    if isinstance(event, WorkerFailed) and event.rank >= 0:
        attempts = _record_failure(log_state.attempts, event)
    else:
        attempts = _apply_to_attempts(log_state, event, seq)
    if isinstance(event, HistoryChanged) and event.run == log_state.run:
        attempts = rollbacks.cancel_replay(attempts)
    attempts = health.apply(attempts, event, log_state.run)
    attempts = requested_restarts.apply(attempts, event, log_state.run)
    attempts = world_sizes.apply(attempts, event, log_state.run)
    if attempts is log_state.attempts:
        return log_state
    log_state = dataclasses.replace(log_state, attempts=attempts)
    attempt = attempts.latest
    if before is None or attempt is None or attempt.is_running:
        return log_state
    if before.is_running:
        log_state = _record_progress(log_state, attempt)
    # A hang is reported before the ranks exit, and any other failure afterwards. The decision needs
    # their last steps.
    if attempt.failure is not None and (before.is_running or before.failure is None):
        log_state = _handle_failure(log_state, attempt, attempt.failure)
    return log_state


def _with_omitted_attempts(log_state: LogState, world: WorldChanged) -> LogState:
    """Adopt the totals of the attempts that precede the first known one, because the log may be abridged or new."""
    attempts = dataclasses.replace(
        log_state.attempts,
        worked_seconds=world.worked_seconds,
        restarts_without_progress=world.restarts_without_progress,
        rollbacks=Rollbacks(world.numerical_checks),
    )
    return dataclasses.replace(
        log_state, attempts=attempts, restarts=max(log_state.restarts, world.restarts)
    )


def _apply_to_attempts(log_state: LogState, event: Event, seq: int) -> Attempts:
    attempts = log_state.attempts
    match event:
        case NodeReady(run=log_state.run):
            attempts = _record_node_exit(attempts, event.node, "its agent restarted the ranks")
            attempts = dataclasses.replace(
                attempts, dead_agents=attempts.dead_agents - {event.node}
            )
            attempts = dataclasses.replace(
                attempts, ready_seqs=put(attempts.ready_seqs, event.node, seq)
            )
            return dataclasses.replace(attempts, ready=put(attempts.ready, event.node, event))
        case AgentJoined(run=log_state.run, again=False):
            attempts = dataclasses.replace(
                attempts, dead_agents=attempts.dead_agents - {event.node}
            )
            return _record_node_exit(attempts, event.node, "its agent was restarted")
        case AgentLeft() if log_state.has_left(event.node):
            return _record_node_exit(attempts, event.node, event.reason or "its agent exited")
        case WorldChanged(run=log_state.run, mode="restart", generation=log_state.generation):
            attempts = dataclasses.replace(attempts, awaiting=event.awaiting)
            return (
                _begin(log_state, attempts, event)
                if event.status == "running"
                else _stopping(attempts, event)
            )
        case ResizePlanned() | NodePrepared() | NodeResizing() if attempts.latest is not None:
            attempts = dataclasses.replace(
                attempts, latest=resize_plan.apply(attempts.latest, event)
            )
        case WorkerLeaving() | WorkerExited():
            return _worker_reported(attempts, event)
        case NumericalFaultReported(run=log_state.run):
            attempts = rollbacks.apply(attempts, event)
        case WorkerUnreachable(refused=True):
            attempts = _record_dead_agent(log_state, event.address)
    return attempts


def _record_dead_agent(log_state: LogState, address: str) -> Attempts:
    """Record that an agent's port has refused a connection.

    The kernel kills the ranks of an agent that has died.
    """
    attempts = log_state.attempts
    for name, node in log_state.nodes.items():
        if node.liveness == address:
            attempts = _record_node_exit(attempts, name, "its agent has died")
            attempts = dataclasses.replace(attempts, dead_agents=attempts.dead_agents | {name})
    return attempts


def _record_node_exit(attempts: Attempts, node: str, reason: str) -> Attempts:
    """Record that all worker processes of a node have terminated, for example because its agent exited."""
    attempt = attempts.latest
    if attempt is not None and attempt.is_running_on(node):
        attempt = dataclasses.replace(attempt, lost=put(attempt.lost, node, reason))
    ready = {name: report for name, report in attempts.ready.items() if name != node}
    return dataclasses.replace(attempts, latest=attempt, ready=ready)


def _begin(log_state: LogState, attempts: Attempts, world: WorldChanged) -> Attempts:
    record = _inherited if world.generation < log_state.generation_base else _started
    attempts = record(attempts, world, log_state.clock)
    unused = tuple(attempts.ready_seqs[node] for node in attempts.ready)
    return dataclasses.replace(attempts, spare_announcements=unused)


def _started(attempts: Attempts, world: WorldChanged, at: float) -> Attempts:
    members = set(world.members)
    used = {node for node, report in attempts.ready.items() if members.issuperset(report.members)}
    # If a node's processes changed while this event was being published, its agent does not start
    # them.
    outdated = {
        m.node: f"the processes on {m.node} have changed" for m in members if m.node not in used
    }
    planned = next(iter(outdated.values()), "")
    attempt = Attempt(
        world.generation,
        world.members,
        lost=outdated,
        planned=planned,
        started_at=at,
    )
    ready = {node: report for node, report in attempts.ready.items() if node not in used}
    return dataclasses.replace(attempts, latest=attempt, ready=ready)


def _inherited(attempts: Attempts, world: WorldChanged, at: float) -> Attempts:
    """Record an attempt from an earlier event log.

    It must restart, because the exits of its ranks may be lost.
    """
    reason = "the event log was lost"
    lost = {member.node: reason for member in world.members}
    attempt = Attempt(world.generation, world.members, lost=lost, planned=reason, started_at=at)
    # An agent that has missed the start of this attempt starts it now.
    ready = {
        node: report
        for node, report in attempts.ready.items()
        if set(report.members).isdisjoint(world.members)
    }
    attempts = world_sizes.inherit(attempts, attempt, world)
    return dataclasses.replace(
        attempts, latest=attempt, ready=ready, rollbacks=Rollbacks(world.numerical_checks)
    )


def _stopping(attempts: Attempts, world: WorldChanged) -> Attempts:
    if world.missing_nodes:
        attempts = dataclasses.replace(attempts, timed_out=world.reason)
    attempt = attempts.latest
    if attempt is None:
        return attempts
    if world.retry_at is not None:
        attempt = dataclasses.replace(attempt, retry_at=world.retry_at)
    lost = {**attempt.lost, **{evidence.about: evidence.detail for evidence in world.evidence}}
    planned = attempt.planned or (world.reason if world.planned else "")
    return dataclasses.replace(
        attempts, latest=dataclasses.replace(attempt, stopping=True, lost=lost, planned=planned)
    )


def _worker_reported(attempts: Attempts, event: WorkerLeaving | WorkerExited) -> Attempts:
    process = event.worker, event.incarnation
    ready = attempts.ready
    # Only running ranks announce that they leave, so only an exit can affect the idle processes of
    # a node.
    report = ready.get(event.node) if isinstance(event, WorkerExited) else None
    if report is not None and any(
        (member.worker, member.incarnation) == process for member in report.members
    ):
        ready = {node: other for node, other in ready.items() if other is not report}
    attempt = attempts.latest
    if attempt is not None and attempt.rank_of(*process) is not None:
        if isinstance(event, WorkerExited):
            attempt = dataclasses.replace(attempt, exits=put(attempt.exits, event.worker, event))
        if not attempt.planned and not attempt.has_failed:
            attempt = dataclasses.replace(attempt, planned=_reason_to_stop(event))
    return dataclasses.replace(attempts, latest=attempt, ready=ready)


def _reason_to_stop(event: WorkerLeaving | WorkerExited) -> str:
    """Return why an event stops an attempt in which nothing has failed, or an empty string if it does not."""
    if isinstance(event, WorkerLeaving):
        return event.reason
    # An agent that has not yet received the ranks' assignment stops its idle processes without
    # `worker.leaving`.
    return (
        f"node {event.node} stopped its processes during the start"
        if event.expected and event.code
        else ""
    )


def _record_failure(attempts: Attempts, failure: WorkerFailed) -> Attempts:
    attempt = attempts.latest
    if (
        attempt is None
        or attempt.failure is not None
        or attempt.rank_of(failure.worker, failure.incarnation) is None
    ):
        return attempts
    return dataclasses.replace(attempts, latest=dataclasses.replace(attempt, failure=failure))


def _record_progress(log_state: LogState, attempt: Attempt) -> LogState:
    """Forget earlier failures if an attempt that has just ended made progress, whether or not it failed."""
    assert log_state.spec is not None
    # The time for which the ranks may have hung is not progress.
    seconds = log_state.clock - attempt.started_at - log_state.spec.stuck_after
    attempts = world_sizes.record_end(log_state, attempt)
    attempts = dataclasses.replace(
        attempts, worked_seconds=attempts.worked_seconds + attempt.worked_seconds
    )
    if made_progress(attempt, attempts.last_steps, seconds):
        attempts = dataclasses.replace(
            attempts, last_signature="", restarts_without_progress=0, series=None
        )
    return dataclasses.replace(log_state, attempts=attempts)


def _handle_failure(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    """Count the failure of an attempt that has ended against its new world size, or else against the job."""
    counted = _count_failure(log_state, attempt, failure)
    would_end_run = counted.attempts.fatal_failure is not None
    return (
        world_sizes.blame_size(log_state, attempt, failure, would_end_run=would_end_run) or counted
    )


def _count_failure(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    """Decide whether to restart the ranks, quarantine the node or fail the run after a failed attempt has ended."""
    log_state = _extend_series(log_state, attempt, failure)
    attempts = log_state.attempts
    assert log_state.spec is not None
    node = attempt.members[failure.rank].node
    other_nodes = (
        name for name, known in log_state.nodes.items() if not known.left and name != node
    )
    can_exclude_node = node_selection.can_run(log_state, other_nodes, log_state.clock)
    repeated = bool(failure.signature) and failure.signature == attempts.last_signature
    fails_alone = attempts.series is not None and attempts.series.nodes == {node}
    # The node may be faulty. If the script is at fault, the failure repeats elsewhere and ends the
    # run.
    suspects_node = repeated and fails_alone and can_exclude_node and not failure.unattributed
    fatal = _reason_to_give_up(log_state, failure, repeated=repeated and not suspects_node)
    dampers = log_state.dampers
    if failure.signature and not fatal:
        attempts = _schedule_retry(log_state, attempt)
        if suspects_node:
            reason = f"the same failure occurred twice: {failure.error}"
            dampers = quarantine.quarantine(dampers, node, log_state.clock, reason)
        elif not repeated and not failure.unattributed:
            dampers = quarantine.failed(
                dampers, node, log_state.clock, failure.error, alone=not can_exclude_node
            )
    attempts = dataclasses.replace(
        attempts,
        last_signature=failure.signature,
        last_steps=steps_reached(attempt) or attempts.last_steps,
        restarts_without_progress=attempts.restarts_without_progress + 1,
        fatal=fatal,
        fatal_failure=failure if fatal else None,
    )
    return dataclasses.replace(
        log_state, attempts=attempts, dampers=dampers, restarts=log_state.restarts + (not fatal)
    )


def _extend_series(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    if not failure.signature:  # The cause is outside the script.
        return log_state
    nodes = set() if failure.unattributed else {attempt.members[failure.rank].node}
    for exit_ in attempt.exits.values():
        if exit_.error is not None and exit_.error.origin == failure.signature:
            nodes.add(exit_.node)
    series = log_state.attempts.series or FailureSeries(started_at=log_state.clock)
    attempts = dataclasses.replace(log_state.attempts, series=series.with_failure(nodes))
    return dataclasses.replace(log_state, attempts=attempts)


def _reason_to_give_up(log_state: LogState, failure: WorkerFailed, *, repeated: bool) -> str:
    """Return why a failure ends the run, or an empty string if the ranks restart."""
    attempts = log_state.attempts
    spec = log_state.spec
    assert spec is not None
    limit = format_count(spec.max_restarts, "restart")
    if failure.fatal:
        return "a restart would not help"
    if not spec.stop_on_repeat:
        is_reached = log_state.restarts >= spec.max_restarts
        return f"the limit of {limit} was reached (--max-restarts)" if is_reached else ""
    advice = "set --max-restarts to keep restarting"
    if attempts.restarts_without_progress >= spec.max_restarts:
        return f"the job made no progress in {limit} ({advice})"
    series = attempts.series if failure.signature else None
    if series is not None and series.is_exhausted(
        log_state.clock, attempts.worked_seconds, repeated=repeated
    ):
        seconds = log_state.clock - series.started_at
        return (
            f"the script failed {series.count} times in {seconds:.0f} s without progress ({advice})"
        )
    return ""


def _schedule_retry(log_state: LogState, attempt: Attempt) -> Attempts:
    attempts = log_state.attempts
    spec = log_state.spec
    assert spec is not None
    assert attempts.series is not None
    is_last_restart = not spec.stop_on_repeat and log_state.restarts + 1 == spec.max_restarts
    pause = attempts.series.next_pause(
        log_state.clock, attempts.worked_seconds, is_last_restart=is_last_restart
    )
    series = dataclasses.replace(attempts.series, total_pause=attempts.series.total_pause + pause)
    return dataclasses.replace(
        attempts, series=series, latest=dataclasses.replace(attempt, retry_pause=pause)
    )


# --------------------------------------------------------------------------------------------------------- decisions


def available_nodes(log_state: LogState, local: LocalObservations, now: float) -> list[NodeReady]:
    """Return the nodes that are ready to start ranks.

    Quarantined nodes are included only if too few others exist.
    """
    assert log_state.spec is not None
    unchecked = health.being_checked(log_state.attempts)
    ready = [
        report
        for node, report in log_state.attempts.ready.items()
        if node in log_state.nodes
        and not log_state.nodes[node].draining
        and not node_is_gone(local, node, now)
        if node not in unchecked
    ]
    excluded = quarantined_nodes(log_state, local, now)
    healthy_nodes = [node for node in live_nodes(log_state, local, now) if node not in excluded]
    if not world_sizes.has_alternative(log_state, healthy_nodes, now + local.ahead):
        return ready
    if withheld := growth.withheld_nodes(log_state):
        established = [node for node in healthy_nodes if node not in withheld]
        has_snapshot = withheld.isdisjoint(
            missing_nodes.snapshot_holders(log_state, local, established)
        )
        if has_snapshot and world_sizes.has_alternative(log_state, established, now + local.ahead):
            ready = [report for report in ready if report.node not in withheld]
    return [report for report in ready if report.node not in excluded]


def propose(state: MembershipState, now: float) -> Proposal | None:
    """Return the next event to publish for a job in restart mode, such as a restart of all ranks, or ``None``."""
    log_state = state.log_state
    attempt = log_state.attempts.latest
    if attempt is not None and attempt.is_running:
        return _supervise(state, attempt, now)
    if (end := _failed_end(log_state, state.local, now)) is not None:
        is_undecided = end.numerical_fault is not None and rollbacks.awaits_health_checks(
            log_state, state.local, now
        )
        return (
            None
            if is_undecided or missing_nodes.delays_final_save(log_state, state.local, now)
            else end
        )
    if (
        attempt is not None
        and attempt.failure is None
        and not attempt.planned
        and log_state.stop is None
    ):
        failure = root_cause(attempt)
        return failure or JobFinished(
            run=log_state.run, outcome="completed", reason="all ranks exited with code 0"
        )
    if log_state.stop is not None:
        return JobFinished(
            run=log_state.run,
            outcome="stopped",
            reason=log_state.stop.reason or "a stop was requested",
        )
    return _stop_unsupervised_ranks(state, now) or _wait_or_start(state, now)


def _failed_end(log_state: LogState, local: LocalObservations, now: float) -> JobFinished | None:
    """Return the event that ends the run once its snapshot is saved, or ``None`` if the run has not given up."""
    attempts = log_state.attempts
    if attempts.timed_out is not None:
        return JobFinished(
            run=log_state.run, outcome="failed", reason=attempts.timed_out, missing_nodes=True
        )
    if (failure := attempts.fatal_failure) is not None:
        reason = f"{failure.error}; {attempts.fatal}"
        if failure.unattributed:
            return JobFinished(
                run=log_state.run, outcome="failed", reason=reason, unattributed=True
            )
        return JobFinished(
            run=log_state.run, outcome="failed", reason=reason, root_worker=failure.worker
        )
    return rollbacks.failed_end(log_state, local, now) or world_sizes.failed_end(log_state)


def _stop_unsupervised_ranks(state: MembershipState, now: float) -> WorldChanged | None:
    """Return an event that stops ranks which count as lost, but may still be running on a live node.

    An attempt that began in an earlier event log has such ranks. If one of them is blocked in a
    collective, its node would never become ready again.
    """
    attempts = state.log_state.attempts
    attempt = attempts.latest
    if attempt is None or attempt.stopping or not attempt.planned:
        return None
    busy = {
        member.node for member in attempt.members if member.worker not in attempt.exits
    } - attempts.ready.keys()
    if busy.isdisjoint(live_nodes(state.log_state, state.local, now)):
        return None
    return _world(state, "paused", attempt.planned, planned=True)


def _supervise(state: MembershipState, attempt: Attempt, now: float) -> Proposal | None:
    """Return an event that stops all running ranks if a rank failed or hangs, or if nodes joined or left."""
    if lost := missing_nodes.lost_nodes(state.log_state, state.local, attempt, now):
        if missing_nodes.has_timed_out(state.log_state, state.local, now):
            return _time_out(state, now, lost)
        return _world(
            state, "paused", f"node {lost[0].about} was lost: {lost[0].detail}", evidence=lost
        )
    if attempt.stopping:
        return None
    if attempt.planned:
        return _world(state, "paused", attempt.planned, planned=True)
    if attempt.has_failed:
        return _world(state, "paused", "a rank failed, so all ranks are being stopped")
    is_ending = state.log_state.stop is not None
    return None if is_ending else _hang_or_growth(state, attempt, now)


def _hang_or_growth(state: MembershipState, attempt: Attempt, now: float) -> Proposal | None:
    log_state = state.log_state
    local = state.local
    assert log_state.spec is not None
    if local.outage_at == now:
        return None  # The ranks of an unresponsive node could not save for a resize.
    # An outage explains a hang, so only the time after it counts.
    if log_state.spec.stuck_after and now - local.outage_at >= log_state.spec.stuck_after:
        stalls = [
            local.stalls.get(m.node, {}).get((m.worker, m.incarnation)) for m in attempt.members
        ]
        # A node that has not preloaded the script's imports starts much later than the others. That
        # is not a hang.
        initializing = any(stall is not None and stall.initializing for stall in stalls)
        hang = find_hang(
            stalls, [member.node for member in attempt.members], log_state.spec.stuck_after
        )
        if hang is not None and not initializing:
            return hang_failure(attempt, hang)
    # Once a rank has finished, a restart would repeat the end of the script.
    return None if attempt.exits else _resize(state, attempt, now)


def _resize(state: MembershipState, attempt: Attempt, now: float) -> Proposal | None:
    """Return the next event of a planned resize.

    The ranks stop for a joining node only once all nodes are prepared.
    """
    log_state = state.log_state
    local = state.local
    plan = attempt.plan
    nodes = attempt.nodes
    waiting = [
        report for report in available_nodes(log_state, local, now) if report.node not in nodes
    ]
    counts = resize_plan.candidates(attempt, waiting, live_nodes(log_state, local, now))
    limits = sizes.in_effect(log_state.attempts.size_limits, now + local.ahead)
    selected = node_selection.select(log_state, counts, limits)
    is_larger = sum(selected.values()) > len(attempt.members)
    deferred = growth.deferral(
        log_state, attempt, [report.node for report in waiting], now + local.ahead
    )
    if limited := world_sizes.announce_limit(
        log_state, attempt, counts, limits, may_grow=deferred is None
    ):
        return limited
    if is_larger and deferred is not None:
        return None if deferred == log_state.growth.announced else deferred
    joining = [report for report in waiting if is_larger and report.node in selected]
    if plan.layout or plan.requests or any(report.depends_on_rank for report in joining):
        reports = [NodeReady(node=node, run=log_state.run, members=()) for node in selected]
        chosen = [report.node for report in node_selection.in_rank_order(reports, attempt.members)]
        layout = (
            tuple((node, counts[node]) for node in chosen) if plan.requests or is_larger else ()
        )
        if (
            planned := resize_plan.propose(attempt, layout, log_state.run)
        ) is not None or not plan.ready:
            return planned
    # The nodes that have asked for the resize stop the ranks themselves.
    if joining and not plan.requests:
        noun = "node" if len(joining) == 1 else "nodes"
        names = format_names(sorted(report.node for report in joining), _MAX_NAMES)
        return _world(state, "paused", f"{noun} {names} joined", planned=True)
    return None


def _time_out(state: MembershipState, now: float, lost: Sequence[Evidence] = ()) -> WorldChanged:
    """Return the event with which the run stops waiting for nodes."""
    assert state.log_state.spec is not None
    awaited = missing_nodes.awaited_nodes(state.log_state, state.local, now)
    reason = missing_nodes.describe_timeout(state.log_state.spec.join_timeout, awaited)
    return msgspec.structs.replace(
        _world(state, "paused", reason, evidence=lost), missing_nodes=True
    )


def _wait_or_start(state: MembershipState, now: float) -> WorldChanged | None:
    """Return the next event between two attempts, after any wait for nodes and any pause between retries."""
    log_state = state.log_state
    local = state.local
    if missing_nodes.awaits_heartbeats(log_state, local, now):
        return None
    if missing_nodes.has_timed_out(log_state, local, now):
        return _time_out(state, now)
    if missing_nodes.is_waiting(log_state, local, now):
        return _announce_waiting(state, now)
    previous = log_state.attempts.latest
    if previous is None or not previous.retry_pause:
        return _start(state, now)
    usable = missing_nodes.usable_nodes(log_state, local, now)
    if previous.has_failed_size and world_sizes.has_alternative(
        log_state, usable, now + local.ahead
    ):
        return _start(state, now)
    return _start_after_pause(state, previous, now)


def _start_after_pause(
    state: MembershipState, previous: Attempt, now: float
) -> WorldChanged | None:
    broker_time = now + state.local.ahead
    if previous.retry_at is None:
        reason = (
            "the script failed again without progress, so the ranks restart in "
            f"{previous.retry_pause:.0f} s"
        )
        return msgspec.structs.replace(
            _world(state, "paused", reason), retry_at=broker_time + previous.retry_pause
        )
    # A longer remainder means that the broker's clock was set back.
    if 0 < previous.retry_at - broker_time <= previous.retry_pause + quarantine.SLACK:
        return None
    return _start(state, now)


def _start(state: MembershipState, now: float) -> WorldChanged | None:
    """Return the event that starts all ranks if enough nodes are ready, or one that reports the missing nodes."""
    log_state = state.log_state
    local = state.local
    assert log_state.spec is not None
    previous = log_state.attempts.latest
    ready = {report.node: report for report in available_nodes(log_state, local, now)}
    responsive = missing_nodes.usable_nodes(log_state, local, now)
    selected = world_sizes.select_next(log_state, ready, responsive, now + local.ahead)
    if not selected:
        return None
    nodes = node_selection.in_rank_order(
        [ready[node] for node in selected], previous.members if previous else ()
    )
    # The first attempt waits for nodes that may still come. Later attempts only wait for nodes that
    # are known.
    awaited = node_selection.permitted_node_counts(log_state)[-1]
    waited = now - local.ready_since if local.ready_since is not None else 0.0
    # These waits need no timeout, because the agents enforce that of the health check.
    unchecked = health.being_checked(log_state.attempts) & live_nodes(log_state, local, now)
    if previous is None and unchecked and len(ready) < awaited:
        return None
    if previous is not None:
        usable = live_nodes(log_state, local, now) - quarantined_nodes(log_state, local, now).keys()
        # They may not have found a new event log yet.
        unregistered = previous.nodes - log_state.nodes.keys()
        awaited = min(awaited, len(usable | unregistered))
        # A waiting node is ready before the nodes that have just stopped their ranks. If the
        # attempt started without them, they would cause another restart as soon as they are ready,
        # and the two groups would alternate forever.
        returning = usable & {
            member.node for member in previous.members if member.node not in previous.lost
        }
        returning -= growth.withheld_nodes(log_state)
        returning |= usable & missing_nodes.snapshot_holders(log_state, local, selected)
        # The ranks can read from a node that becomes a spare only after its heartbeat has supplied
        # its address.
        prepared = ready.keys() & (selected.keys() | local.snapshot_addresses.keys())
        if returning & unchecked or (returning - prepared and waited < RETURN_TIMEOUT):
            return None
    if len(ready) < awaited and waited < log_state.spec.last_call:
        return None
    members = tuple(member for report in nodes for member in report.members)
    size = f"{format_count(len(members), 'rank')} on {format_count(len(nodes), 'node')}"
    if previous is None:
        return _world(state, "running", f"started {size}", members)
    cause = previous.failure.error if previous.failure is not None else previous.planned
    world = _world(
        state,
        "running",
        f"restarted {size}, because {cause}",
        members,
        planned=previous.failure is None,
    )
    spares = missing_nodes.snapshot_spares(log_state, local, selected, now)
    return msgspec.structs.replace(world, snapshot_spares=spares)


def _announce_waiting(state: MembershipState, now: float) -> WorldChanged | None:
    awaiting = missing_nodes.awaited_nodes(state.log_state, state.local, now)
    if awaiting is None or awaiting == state.log_state.attempts.awaiting:
        return None
    if now - state.local.world_at < _ANNOUNCE_AFTER:
        return None
    return _world(state, "paused", "nodes are missing", awaiting=awaiting)


def _world(
    state: MembershipState,
    status: Literal["running", "paused"],
    reason: str,
    members: tuple[Member, ...] = (),
    *,
    planned: bool = False,
    evidence: Sequence[Evidence] = (),
    awaiting: str = "",
) -> WorldChanged:
    log_state = state.log_state
    previous = state.log_state.attempts.latest
    before = {member.worker for member in previous.members} if previous is not None else set()
    suspects = previous.suspects if previous is not None and members else ()
    return WorldChanged(
        generation=log_state.next_generation,
        run=log_state.run,
        mode="restart",
        status=status,
        members=members,
        reason=reason,
        evidence=tuple(evidence),
        decided_by=state.proposer,
        added=tuple(member.worker for member in members if member.worker not in before),
        removed=tuple(member.worker for member in suspects),
        awaiting=awaiting,
        restarts=log_state.restarts,
        spare_announcements=log_state.attempts.spare_announcements if members else (),
        worked_seconds=log_state.attempts.worked_seconds,
        restarts_without_progress=log_state.attempts.restarts_without_progress,
        numerical_checks=log_state.attempts.rollbacks.checks,
        size_limits=log_state.attempts.size_limits,
        planned=planned,
    )
