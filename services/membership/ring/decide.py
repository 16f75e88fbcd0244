"""Decides on each tick what to publish and which workers to probe for a job in ring mode.

The failure detector's `Verdict` lists a worker as *dead* if the evidence suffices to evict it, and
as *suspect* if there is less evidence. A worker is *gone* if it is dead, has finished or has left.

A joining worker can be rejected at two points. `refusals` has the workers whose registration was
incompatible. *Mismatched* workers have a different dataset than the majority when training starts.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit._utils import frozen
from reknit.bus.service_runner.reducer_types import Decision, Publication
from reknit.events import JobInexact, WorkerRefused, WorkerUnreachable, WorldChanged
from reknit.services.membership import tracing
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import (
    has_elapsed,
    is_cut_off,
    is_unresponsive,
    node_is_gone,
    update_timer,
)
from reknit.services.membership.participants import Worker, WorkerIncarnation
from reknit.services.membership.probes import probe_workers
from reknit.services.membership.publications import (
    LOST_AFTER,
    decide_to_publish,
    finished_event,
    node_events,
    remediation_event,
    targets_event,
    world_event,
)
from reknit.services.membership.state import LogState, MembershipState
from reknit.services.membership.state_updates import update_local
from reknit.services.membership.targets import propose_targets

from . import reconfiguration, remediation
from .admission import (
    admission_deadlines,
    has_quorum,
    waiting_workers,
    workers_to_admit,
)
from .compatibility import mismatched_workers
from .failure_batching import (
    removable_workers,
    removal_deadlines,
    ring_rebuild_delay,
    update_removal,
)
from .failure_detector import Verdict, classify_workers
from .run_outcome import count_missing_nodes, outcome, stop_for_missing_nodes

# Seconds after which an unpublished eviction that is based on uncertain evidence is dropped,
# because the worker may have responded in the meantime.
EVICTION_TTL = 1.0
# Seconds after which the peer of a broken link is probed, unless the break has been explained.
# The delay lets the report of a crash arrive first, and is short because the ring is stalled.
LINK_PROBE_DELAY = 0.005
# Seconds until a worker that is about to be declared dead is checked again.
RECHECK_DELAY = 0.02
# Seconds by which floating-point rounding may shift a deadline.
_ROUNDING_ERROR = 1e-6
# Seconds by which a wakeup follows its deadline.
_WAKEUP_MARGIN = 0.001


def on_tick(state: MembershipState, now: float) -> Decision[MembershipState]:
    """Return the next decision for an open run."""
    log_state = state.log_state
    verdict = classify_workers(log_state, state.local, now)
    state = _update_timers(state, verdict, now)
    decision = _decide(state, verdict, now)

    suspects = _suspects(log_state, state.local, verdict, now)
    state, probes = probe_workers(decision.state, suspects, now, urgent=False)
    wake = _next_wakeup(log_state, state.local, verdict, now)
    return dataclasses.replace(decision, state=state, actions=probes, wake=wake)


def _decide(state: MembershipState, verdict: Verdict, now: float) -> Decision[MembershipState]:
    """Publish the events about workers, nodes and targets, and at most one change of the run.

    In order of priority, that change is the end of the run, a stop for missing nodes, a new
    membership, or the remediation of an alert.
    """
    log_state = state.log_state
    local = state.local
    mismatched = mismatched_workers(log_state, local, now)
    publications = _worker_events(state, mismatched, now) + node_events(state, now)

    if end := outcome(log_state, local, log_state.members_except(verdict.gone), now):
        publications.append(finished_event(state, end))
        return decide_to_publish(state, publications, now, f"{end.outcome}: {end.reason}")

    # Mismatched workers must be rejected before a ring starts.
    world = None if mismatched else reconfiguration.propose(state, verdict, now)
    reasons = []
    if stop := stop_for_missing_nodes(log_state, local, now):
        publications.append(Publication(stop, id=f"stop/{state.job}/{log_state.run}"))
        reasons.append(stop.reason)
    elif world is not None:
        publications.append(_traced_world_event(state, world, verdict))
        reasons.append(world.reason)
    elif request := remediation.propose(log_state, verdict, local.broker_time(now)):
        publications.append(remediation_event(state, request))
        reasons.append(f"{request.alert}: {request.reason}")

    if targets := propose_targets(state):
        publications.append(targets_event(state, targets))
        reasons.append(targets.reason)
    return decide_to_publish(state, publications, now, "; ".join(reasons))


def _traced_world_event(
    state: MembershipState, world: WorldChanged, verdict: Verdict
) -> Publication:
    dead = frozenset(verdict.dead)
    trace, new_trace = tracing.trace_for_change(state.log_state, state.local, world, dead)
    ttl = None if verdict.certain else EVICTION_TTL
    return dataclasses.replace(world_event(state, world), trace=trace, new_trace=new_trace, ttl=ttl)


def _worker_events(
    state: MembershipState, mismatched: Mapping[WorkerIncarnation, str], now: float
) -> list[Publication]:
    """Return the events about joining workers that are rejected, differ in numerics or are lost."""
    log_state = state.log_state
    publications = []
    for process, reason in log_state.compatibility.refusals.items():
        if process not in log_state.compatibility.announced_refusals:
            publications.append(_refusal_event(state, process, reason))
    for process, reason in mismatched.items():
        publications.append(_refusal_event(state, process, reason))
    for process, difference in log_state.compatibility.inexact_workers.items():
        if process not in log_state.compatibility.inexact_announced:
            publications.append(_inexact_event(state, process, difference))

    lost = _lost_waiting_workers(log_state, state.local, now)
    return publications + [_unreachable_event(state, worker) for worker in lost]


def _refusal_event(state: MembershipState, process: WorkerIncarnation, reason: str) -> Publication:
    worker, incarnation = process
    return Publication(
        WorkerRefused(worker=worker, incarnation=incarnation, reason=reason),
        id=f"refused/{state.job}/{worker}/{incarnation}",
        trace=state.local.traces.joins.get(worker, ""),
        error=reason,
    )


def _inexact_event(
    state: MembershipState, process: WorkerIncarnation, difference: str
) -> Publication:
    worker, incarnation = process
    event = JobInexact(
        run=state.log_state.run,
        worker=worker,
        incarnation=incarnation,
        node=state.log_state.workers[worker].node,
        difference=difference,
    )
    return Publication(event, id=f"inexact/{state.job}/{worker}/{incarnation}")


def _lost_waiting_workers(
    log_state: LogState, local: LocalObservations, now: float
) -> list[Worker]:
    """Return the workers whose machine became unreachable while they were waiting to join the job.

    TCP probes of such workers time out instead of being refused, and the failure detector only
    covers workers that have already joined.
    """
    if is_cut_off(local, now):
        return []
    unreachable = [worker for worker in log_state.waiting if worker.probe_error]
    return [
        worker
        for worker in unreachable
        if is_unresponsive(local, worker.worker, now, at_least=LOST_AFTER)
        and node_is_gone(local, worker.node, now, at_least=LOST_AFTER)
    ]


def _unreachable_event(state: MembershipState, worker: Worker) -> Publication:
    event = WorkerUnreachable(
        worker=worker.worker,
        incarnation=worker.incarnation,
        address=worker.address,
        lost=True,
        error=(
            f"no heartbeat from the worker or its agent for {LOST_AFTER:.0f} s "
            f"({worker.probe_error})"
        ),
        observer=state.proposer,
    )
    return Publication(
        event, id=f"unreachable/{state.job}/{worker.worker}/{worker.incarnation}/lost"
    )


def _update_timers(state: MembershipState, verdict: Verdict, now: float) -> MembershipState:
    """Start or reset the timers that delay evictions, admissions and the start of training."""
    log_state = state.log_state
    local = state.local
    alive = log_state.members_except(verdict.gone)
    waiting = [worker.member("active") for worker in waiting_workers(log_state)]
    has_ring = log_state.has_ring and bool(alive)
    could_start = not has_ring and has_quorum(log_state, alive + waiting)
    could_admit = bool(workers_to_admit(log_state, local, verdict.gone, now))
    lacks_nodes = count_missing_nodes(log_state, local, now) > 0
    is_stopping = log_state.stop_request is not None
    ring = frozen.replace(
        local.ring,
        removal=update_removal(local.ring.removal, removable_workers(log_state, verdict), now),
        joins_since=update_timer(local.ring.joins_since, now, is_active=could_admit),
        no_ring_since=update_timer(local.ring.no_ring_since, now, is_active=not has_ring),
        stop_since=update_timer(local.ring.stop_since, now, is_active=is_stopping),
    )
    return update_local(
        state,
        ring=ring,
        ready_since=update_timer(local.ready_since, now, is_active=could_start),
        missing_since=update_timer(local.missing_since, now, is_active=lacks_nodes),
    )


def _suspects(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> tuple[WorkerIncarnation, ...]:
    """Return the workers to probe, which are unresponsive or have an unexplained broken link."""
    # A worker may register just before its departing node kills it. Only a probe detects that.
    suspects = [
        worker.key
        for worker in log_state.waiting
        if is_unresponsive(local, worker.worker, now) or log_state.has_left(worker.node)
    ]
    for name in verdict.suspect:
        if name not in log_state.workers:
            continue
        broken_at = local.liveness.failure_reported_at.get(("ring", name))
        is_unexplained = not verdict.dead and has_elapsed(broken_at, LINK_PROBE_DELAY, now)
        if is_unexplained or is_unresponsive(local, name, now):
            suspects.append(log_state.workers[name].key)
    return tuple(suspects)


def _next_wakeup(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> float | None:
    """Return the seconds until the next time-critical decision, or ``None`` if there is none."""
    due = admission_deadlines(local)
    if verdict.gone:
        due += removal_deadlines(local, verdict)
    if verdict.nearly_dead:
        due.append(now + RECHECK_DELAY)
    if local.ring.breaks_since is not None and not verdict.dead:
        # No death explains the broken link, so its peer is probed, and then the ring is rebuilt.
        # Only the first break schedules a wakeup. Later ticks probe the peers of further breaks.
        due += [
            local.ring.breaks_since + LINK_PROBE_DELAY,
            local.ring.breaks_since + ring_rebuild_delay(log_state),
        ]

    # Include deadlines that have just passed, because floating-point rounding may have kept them
    # from firing.
    delays = [deadline - now for deadline in due if deadline > now - _ROUNDING_ERROR]
    if not delays:
        return None
    return max(min(delays), 0.0) + _WAKEUP_MARGIN
