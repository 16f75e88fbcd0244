"""Membership decisions for restart mode, as pure functions of the event log and of heartbeats.

A run in restart mode is a sequence of attempts. Each attempt passes through these steps:

1. Agents publish ``node.ready`` when they have an idle process for each of their ranks.
2. When enough nodes are ready, a running ``world.changed`` assigns the ranks, and the agents start
   them (`AttemptPhase.ACTIVE`).
3. When a rank fails, a node is lost or the size must change (`MUST_STOP`), a paused
   ``world.changed`` stops all ranks (`STOPPING`).
4. When all ranks have exited (`ENDED`), ``worker.failed`` names the root cause. Waiting for all
   exits means that the order in which a failure and its consequences were reported does not matter.
5. The run finishes, or continues at step 1. The agents save the latest snapshot of ``reknit.State``
   before they exit.

`node_sets` defines live, usable and lost nodes.

See docs/design/restart-mode.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from reknit.events import Evidence, JobFinished, WorkerFailed, WorldChanged
from reknit.job.run.hangs import find_hang
from reknit.job.run.retries import NOT_KNOWN_TO_RESUME
from reknit.services.membership import quarantine
from reknit.services.membership.attempts import Attempt, AttemptPhase
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import is_recent
from reknit.services.membership.participants import key_of
from reknit.services.membership.runs import describe_join_timeout
from reknit.services.membership.state import LogState, MembershipState

from . import missing_nodes, node_selection, rollbacks, world_sizes
from .availability import available_nodes
from .node_sets import live_nodes, usable_nodes
from .resizing import ResizeProposal, propose_resize
from .root_cause import hang_failure, root_cause
from .snapshot_locations import snapshot_spares
from .start_delay import awaits_more_nodes
from .world_events import paused_world, running_world

# Seconds without enough ready nodes before the service publishes what it is waiting for.
_ANNOUNCE_AFTER = 1.0

Proposal = WorldChanged | WorkerFailed | JobFinished | ResizeProposal


def propose(state: MembershipState, now: float) -> Proposal | None:
    """Return the next event to publish, such as a restart of all ranks, or ``None``."""
    attempt = state.log_state.attempts.latest
    if attempt is None or attempt.phase is AttemptPhase.ENDED:
        return _finish_or_restart(state, attempt, now)
    if loss := _declare_lost_nodes(state, attempt, now):
        return loss

    match attempt.phase:
        case AttemptPhase.ACTIVE:
            return _hang_or_resize(state, attempt, now)
        case AttemptPhase.MUST_STOP:
            return _stop_ranks(state, attempt)
        case _:
            return None  # The ranks are stopping, so wait for their exits.


def _finish_or_restart(
    state: MembershipState, attempt: Attempt | None, now: float
) -> Proposal | None:
    """Return the next event while no rank runs. `attempt` is ``None`` before the first start.

    A failure of the run takes precedence over a stop request. Otherwise, the result of the attempt
    is published before the next attempt starts.
    """
    log_state = state.log_state
    if end := _failure_event(log_state, state.local, now):
        return None if _must_delay_end(state, end, now) else end
    if log_state.stop_request is not None:
        reason = log_state.stop_request.reason or "a stop was requested"
        return JobFinished(run=log_state.run, outcome="stopped", reason=reason)

    if attempt is not None:
        # `attempt.failure` is set only after the root cause has been published.
        is_result_pending = attempt.failure is None and not attempt.planned_stop_reason
        if is_result_pending:
            return _result_of(log_state, attempt)
        if attempt.is_stopped_by_node and not log_state.settings.may_resize:
            return _end_after_departure(log_state, attempt)
        if stop := _stop_unsupervised_ranks(state, attempt, now):
            return stop
    return _wait_or_start(state, now)


def _result_of(log_state: LogState, attempt: Attempt) -> WorkerFailed | JobFinished:
    if failure := root_cause(attempt):
        return failure
    return JobFinished(
        run=log_state.run,
        outcome="completed",
        reason="all ranks exited with code 0",
        left_loop_early=any(exited.left_loop_early for exited in attempt.exits.values()),
    )


def _end_after_departure(log_state: LogState, attempt: Attempt) -> JobFinished | None:
    """End a run that may not restart, once a node shows that it stays.

    If all nodes leave, as at a preemption, the run is only interrupted.
    """
    if not log_state.attempts.ready:
        return None
    reason = f"{attempt.planned_stop_reason}; {NOT_KNOWN_TO_RESUME}"
    return JobFinished(run=log_state.run, outcome="failed", reason=reason)


def _must_delay_end(state: MembershipState, end: JobFinished, now: float) -> bool:
    """Return whether a failed run still awaits health checks or parts of its snapshot."""
    is_numerical = end.numerical_fault is not None
    if is_numerical and rollbacks.awaits_health_checks(state.log_state, state.local, now):
        return True
    return missing_nodes.delays_final_save(state.log_state, state.local, now)


def _failure_event(log_state: LogState, local: LocalObservations, now: float) -> JobFinished | None:
    """Return the event that ends a failed run, or ``None`` if the run may continue."""
    attempts = log_state.attempts
    if attempts.join_timeout_reason is not None:
        return JobFinished(
            run=log_state.run,
            outcome="failed",
            reason=attempts.join_timeout_reason,
            missing_nodes=True,
        )
    if attempts.fatal_failure is not None:
        failure = attempts.fatal_failure.event
        reason = f"{failure.error}; {attempts.fatal_failure.reason}"
        if failure.unattributed:
            return JobFinished(
                run=log_state.run, outcome="failed", reason=reason, unattributed=True
            )
        return JobFinished(
            run=log_state.run, outcome="failed", reason=reason, root_worker=failure.worker
        )
    if end := rollbacks.failure_event(log_state, local, now):
        return end
    return world_sizes.failure_event(log_state)


def _stop_unsupervised_ranks(
    state: MembershipState, attempt: Attempt, now: float
) -> WorldChanged | None:
    """Return an event that stops ranks which count as lost, but may still run on a live node.

    After the broker has lost its event log, the running attempt is recorded as ended, although no
    event has stopped its ranks. If such a rank is blocked in a collective, it does not exit by
    itself, and its node would not become ready for the next attempt.
    """
    if attempt.stopping or not attempt.planned_stop_reason:
        return None
    busy = {member.node for member in attempt.members if member.worker not in attempt.exits}
    busy.difference_update(state.log_state.attempts.ready)
    if busy.isdisjoint(live_nodes(state.log_state, state.local, now)):
        return None
    return paused_world(state, attempt.planned_stop_reason, planned=True)


def _declare_lost_nodes(
    state: MembershipState, attempt: Attempt, now: float
) -> WorldChanged | None:
    """Return the event that stops all ranks if a node with running ranks is no longer awaited."""
    lost = missing_nodes.evidence_of_losses(state.log_state, state.local, attempt, now)
    if not lost:
        return None
    if missing_nodes.has_timed_out(state.log_state, state.local, now):
        return _time_out(state, now, lost)
    reason = f"node {lost[0].about} was lost: {lost[0].detail}"
    return paused_world(state, reason, evidence=lost)


def _stop_ranks(state: MembershipState, attempt: Attempt) -> WorldChanged:
    if attempt.planned_stop_reason:
        return paused_world(state, attempt.planned_stop_reason, planned=True)
    return paused_world(state, "a rank failed, so all ranks are being stopped")


def _hang_or_resize(state: MembershipState, attempt: Attempt, now: float) -> Proposal | None:
    """Check an attempt that has no reason to stop for a hang, and then for a resize."""
    if state.log_state.stop_request is not None:
        return None
    if state.local.restart.is_in_outage:
        return None  # The ranks of an unresponsive node could not save for a resize.
    if failure := _detect_hang(state, attempt, now):
        return failure
    if attempt.exits:
        return None  # Once a rank has finished, a restart would repeat the end of the script.
    if not state.log_state.settings.may_resize:
        return None
    return propose_resize(state, attempt, now)


def _detect_hang(state: MembershipState, attempt: Attempt, now: float) -> WorkerFailed | None:
    timeout = state.log_state.settings.stuck_after
    # Ranks block in their collectives while a node is unreachable. After such an outage, they get
    # the full timeout to continue.
    if not timeout or is_recent(state.local.restart.outage_at, timeout, now):
        return None

    stalls = [
        state.local.restart.stalls.get(member.node, {}).get(key_of(member))
        for member in attempt.members
    ]
    # A node that has not preloaded the script's imports starts much later than its peers. That is
    # not a hang.
    if any(stall is not None and stall.initializing for stall in stalls):
        return None
    hang = find_hang(stalls, [member.node for member in attempt.members], timeout)
    if hang is None:
        return None
    return hang_failure(attempt, hang)


def _time_out(state: MembershipState, now: float, lost: Sequence[Evidence] = ()) -> WorldChanged:
    """Return the event with which the run stops waiting for nodes."""
    awaited = missing_nodes.describe_shortage(state.log_state, state.local, now)
    reason = describe_join_timeout(state.log_state.settings.join_timeout, awaited)
    return paused_world(state, reason, evidence=lost, missing_nodes=True)


def _wait_or_start(state: MembershipState, now: float) -> WorldChanged | None:
    """Return the next event between two attempts, after any wait for nodes or for a retry."""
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
    if previous.has_failed_size:
        # The failure was attributed to the world size, so a different size needs no pause.
        usable = usable_nodes(log_state, local, now)
        if world_sizes.has_alternative(log_state, usable, local.broker_time(now)):
            return _start(state, now)
    return _start_after_pause(state, previous, now)


def _start_after_pause(
    state: MembershipState, previous: Attempt, now: float
) -> WorldChanged | None:
    """Announce the pause before a retry, and start the ranks once it has expired."""
    broker_time = state.local.broker_time(now)
    if previous.retry_at is None:
        reason = (
            "the script failed again without progress, so the ranks restart in "
            f"{previous.retry_pause:.0f} s"
        )
        return paused_world(state, reason, retry_at=broker_time + previous.retry_pause)
    # A longer remainder means that the broker's clock was set back.
    if 0 < previous.retry_at - broker_time <= previous.retry_pause + quarantine.CLOCK_TOLERANCE:
        return None
    return _start(state, now)


def _start(state: MembershipState, now: float) -> WorldChanged | None:
    """Return the event that starts all ranks, or ``None`` if the start must wait for nodes."""
    log_state = state.log_state
    local = state.local
    previous = log_state.attempts.latest
    ready = available_nodes(log_state, local, now)
    usable = usable_nodes(log_state, local, now)
    selected = world_sizes.select_next(log_state, ready, usable, local.broker_time(now))
    if not selected or awaits_more_nodes(state, set(ready), set(selected), now):
        return None

    previous_members = () if previous is None else previous.members
    nodes = node_selection.in_rank_order([ready[node] for node in selected], previous_members)
    return running_world(state, nodes, snapshot_spares(log_state, local, selected, now))


def _announce_waiting(state: MembershipState, now: float) -> WorldChanged | None:
    awaiting = missing_nodes.describe_shortage(state.log_state, state.local, now)
    if awaiting is None or awaiting == state.log_state.attempts.awaiting:
        return None
    if is_recent(state.local.world_at, _ANNOUNCE_AFTER, now):
        return None
    return paused_world(state, "nodes are missing", awaiting=awaiting)
