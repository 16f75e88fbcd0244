"""Computes the next set of workers for a job in ring mode.

During training, the membership changes only if a worker has failed or left, a connection has
broken, a new worker is ready to join, or a spare worker can be activated. Before training, the job
is reported as paused until `admission.may_start` returns True.

The failure detector's `Verdict` lists the members that are `dead` (failed) or `done` (finished or
left). Both kinds are `gone`.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from reknit.events import Evidence, Member, WorldChanged
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.link_history import LinkHistory
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import has_elapsed, is_recent
from reknit.services.membership.participants import Worker, key_of
from reknit.services.membership.state import LogState, MembershipState
from reknit.services.membership.state_updates import break_counts_with
from reknit.services.membership.topology import build_topology

from . import descriptions, retries
from .admission import (
    can_run,
    describe_awaited,
    has_quorum,
    has_starting_workers,
    is_admission_due,
    is_suspect,
    may_start,
    needs_final_checkpoint,
    next_members,
    quarantined_with_waiting_workers,
    syncing_joiners,
    unquarantined_waiting_workers,
    waiting_workers,
    workers_to_admit,
)
from .failure_batching import is_removal_due, is_ring_rebuild_due, removable_workers
from .failure_detector import Verdict
from .order import exploratory_order, first_order, order_without, route_around
from .partitions import partition_evidence, surviving_partition

# Seconds that started processes may take to register before the job is published as paused.
REGISTRATION_GRACE_SECONDS = 60.0
# Minimum seconds between two updates of what a paused job is waiting for.
ANNOUNCE_INTERVAL = 1.0


class _MemberChange(NamedTuple):
    """The next members of a ring, and the explanation of the change."""

    members: tuple[Member, ...]
    clauses: Sequence[str] = ()  # The parts of the event's reason.
    evidence: Sequence[Evidence] = ()  # Evidence in addition to that against dead workers.
    partitioned: tuple[str, ...] = ()  # The workers that are evicted for a network partition.


def propose(state: MembershipState, verdict: Verdict, now: float) -> WorldChanged | None:
    """Return the next membership change, or ``None`` if none is due."""
    log_state = state.log_state
    if not log_state.open:
        return None
    staying = log_state.members_except(verdict.gone)
    if staying and log_state.has_ring:
        return _propose_change(state, verdict, now)
    if log_state.is_ending:
        return None  # The run is ending, so no new ring starts.
    return _propose_without_ring(state, verdict, staying, now)


def _propose_without_ring(
    state: MembershipState, verdict: Verdict, staying: Sequence[Member], now: float
) -> WorldChanged | None:
    """Return the membership that starts a new ring, or that states what the job waits for.

    If responsive workers still hold the training state, their ring starts as soon as it can run.
    Otherwise, a ring starts only after any pause before a retry, and once `may_start` permits it.
    Workers of quarantined nodes take part only if the quorum needs them.
    """
    log_state = state.log_state
    local = state.local
    members = [log_state.workers[member.worker] for member in staying]
    candidates = [*members, *unquarantined_waiting_workers(log_state, local, now)]
    if not has_quorum(log_state, candidates):
        candidates = [*members, *waiting_workers(log_state)]

    has_removals = bool(removable_workers(log_state, verdict))
    is_batching_failures = has_removals and not is_removal_due(log_state, local, verdict, now)
    if not is_batching_failures and (resumed := _propose_resume(state, verdict, candidates, now)):
        return resumed

    retry_at = retries.next_attempt_at(log_state, local.broker_time(now))
    if retry_at is None and may_start(log_state, local, candidates, now):
        return _propose_new_ring(state, verdict, candidates, ())
    if retry_at is None or has_removals:
        return _propose_pause(state, verdict, candidates, now)
    return _announce_retry(state, verdict, retry_at)


def _propose_resume(
    state: MembershipState, verdict: Verdict, candidates: Sequence[Worker], now: float
) -> WorldChanged | None:
    """Return a new ring that continues from the training state of responsive workers, if it can.

    For example, a joining worker has copied the state, and all members die before it is admitted.
    The new ring then continues from that worker's copy.
    """
    log_state = state.log_state
    responsive = [
        worker for worker in candidates if not is_suspect(log_state, state.local, worker, now)
    ]
    state_holders = [worker for worker in responsive if worker.has_state]
    if not state_holders:
        return None
    must_save = needs_final_checkpoint(
        log_state, [worker.member("active") for worker in state_holders]
    )
    if must_save or has_quorum(log_state, responsive):
        return _propose_new_ring(state, verdict, responsive, state_holders)
    return None


def _announce_retry(
    state: MembershipState, verdict: Verdict, retry_at: float
) -> WorldChanged | None:
    """Return the event with the time of the next attempt, unless it has been published."""
    log_state = state.log_state
    assert log_state.ring_attempt is not None
    if log_state.world is not None and log_state.world.retry_at == retry_at:
        return None
    return msgspec.structs.replace(
        _make_world_event(state, verdict, _MemberChange(log_state.members), paused=True),
        reason=(
            "the script failed again without progress, so training pauses for "
            f"{log_state.ring_attempt.pause:.0f} s"
        ),
        awaiting="the next attempt",
        retry_at=retry_at,
    )


def _propose_change(state: MembershipState, verdict: Verdict, now: float) -> WorldChanged | None:
    """Return the next change of a ring that has started training, or ``None`` if none is due."""
    log_state = state.log_state
    local = state.local
    admitted = workers_to_admit(log_state, local, verdict.gone, now)
    syncing = syncing_joiners(log_state, verdict.gone)
    should_admit = bool(admitted) and is_admission_due(
        local, now, has_syncing_workers=bool(syncing)
    )
    if not should_admit and not _is_repair_due(log_state, local, verdict, now):
        return None

    members = next_members(log_state, verdict.gone, joiners=admitted)
    quarantined = quarantined_with_waiting_workers(log_state, local, now)
    has_more_workers = bool(syncing or quarantined)
    if has_more_workers and not can_run(log_state, members):
        # Admitting syncing or quarantined workers is better than pausing. They finish syncing
        # inside the ring.
        admitted = waiting_workers(log_state)
        syncing = ()
        quarantined = {}
        members = next_members(log_state, verdict.gone, joiners=admitted)

    change = _MemberChange(members, descriptions.describe_departures(log_state, verdict))
    if not verdict.gone and is_ring_rebuild_due(log_state, local, verdict, now):
        change = _rebuild(log_state, admitted)

    clauses = list(change.clauses)
    clauses += descriptions.describe_promotions(log_state.members, change.members)
    clauses += descriptions.describe_joins(admitted, change.members)
    if _must_resume_to_save(log_state, verdict):
        clauses.append("resuming to save a checkpoint before workers leave")
    clauses += descriptions.describe_syncing(syncing)
    clauses += descriptions.describe_quarantined(quarantined)
    return _make_world_event(state, verdict, change._replace(clauses=clauses))


def _is_repair_due(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> bool:
    """Return whether the ring must change even if no worker joins."""
    if is_ring_rebuild_due(log_state, local, verdict, now):
        return True
    if _must_resume_to_save(log_state, verdict):
        return True
    if removable_workers(log_state, verdict):
        return is_removal_due(log_state, local, verdict, now)
    # The members differ if a spare can be promoted.
    return next_members(log_state, (), joiners=()) != log_state.members


def _must_resume_to_save(log_state: LogState, verdict: Verdict) -> bool:
    """Return whether a paused ring must run again so that leaving workers can save a checkpoint.

    For example, a job with ``--nnodes 2`` has lost a node and is paused. If the remaining node is
    then preempted, the steps since the last checkpoint would be lost with its workers.
    """
    if not log_state.is_paused:
        return False
    return needs_final_checkpoint(log_state, log_state.members_except(verdict.gone))


def _rebuild(log_state: LogState, admitted: Sequence[Worker]) -> _MemberChange:
    """Return the change that repairs a ring in which a link broke, although no worker died."""
    link_history = log_state.links.history.after(log_state.members, log_state.breaks)
    partitioned = _partitioned_members(log_state, link_history)
    members = next_members(log_state, frozenset(partitioned), joiners=admitted)
    members, rerouting = _reroute_ring(log_state, members, link_history)

    clauses = [descriptions.describe_rebuild(log_state)]
    if partitioned:
        clauses.append(descriptions.describe_partition(partitioned))
        evidence = partition_evidence(
            partitioned, {member.worker for member in members}, link_history
        )
        return _MemberChange(members, clauses, evidence, partitioned)

    if rerouting is not None:
        clauses.append(rerouting)
    evidence = tuple(
        make_evidence("ring", report.peer, report.worker, report.error)
        for report in log_state.breaks
    )
    return _MemberChange(members, clauses, evidence)


def _partitioned_members(log_state: LogState, link_history: LinkHistory) -> tuple[str, ...]:
    """Return the members to evict for a network partition, if the rest would have a quorum."""
    survivors = surviving_partition(
        log_state.members,
        link_history,
        log_state.links.rebuilds_without_progress,
        log_state.workers,
        log_state.links.partitioned,
    )
    if not can_run(log_state, survivors):
        return ()
    evicted = log_state.members_except({member.worker for member in survivors})
    return tuple(sorted(member.worker for member in evicted))


def _reroute_ring(
    log_state: LogState, members: tuple[Member, ...], link_history: LinkHistory
) -> tuple[tuple[Member, ...], str | None]:
    """Reorder the ring to avoid failed connections, and describe the change, if any.

    The first choice avoids all links that failed to connect, the second tries untested links, and
    the third avoids links that broke repeatedly.
    """
    break_counts = break_counts_with(log_state, log_state.breaks[0])
    failed_links = link_history.among([member.worker for member in members]).failed_links
    if failed_links:
        order = order_without(members, link_history.failed_links, break_counts)
        if order == members:
            return members, None
        if order is not None:
            return order, descriptions.describe_failed_links(failed_links)
        if order := exploratory_order(members, link_history):
            return order, "no ring order avoids the failed links, so trying untested links"
    return route_around(members, break_counts)


def _propose_new_ring(
    state: MembershipState,
    verdict: Verdict,
    present: Sequence[Worker],
    state_holders: Sequence[Worker],
) -> WorldChanged:
    """Return the membership of a new all-reduce ring.

    `state_holders` are the workers that have the training state.
    """
    log_state = state.log_state
    members = first_order(present, log_state.max_active, build_topology(log_state, state.local))
    expected = log_state.max_active + log_state.settings.spares
    started = "ring restarted" if log_state.has_committed else "ring started"
    clauses = descriptions.describe_departures(log_state, verdict)
    clauses.append(f"{started}: {len(present)} of {expected} workers registered")
    clauses += descriptions.describe_state_holders(state_holders)
    return _make_world_event(state, verdict, _MemberChange(members, clauses))


def _propose_pause(
    state: MembershipState, verdict: Verdict, present: Sequence[Worker], now: float
) -> WorldChanged | None:
    """Return a change that pauses the job, if all workers were lost or too few nodes joined."""
    log_state = state.log_state
    local = state.local
    # Ignore measured latencies here, because their fluctuations would cause needless membership
    # changes.
    members = first_order(present, log_state.max_active, build_topology(log_state))
    if removable_workers(log_state, verdict):
        is_due = is_removal_due(log_state, local, verdict, now)
    else:
        is_due = _should_announce_wait(log_state, local, members, now)
    if not is_due:
        return None

    change = _MemberChange(members, descriptions.describe_departures(log_state, verdict))
    return _make_world_event(state, verdict, change, paused=True)


def _should_announce_wait(
    log_state: LogState, local: LocalObservations, members: tuple[Member, ...], now: float
) -> bool:
    """Return whether the job has lacked nodes for long enough, and the details have changed."""
    if not log_state.started_processes and not members:
        # The job is still starting. An agent can take minutes to import torch before its first
        # fork.
        return False

    grace_period = log_state.settings.last_call
    if has_starting_workers(log_state):
        grace_period += REGISTRATION_GRACE_SECONDS
    if not has_elapsed(local.ring.no_ring_since, grace_period, now):
        return False
    if is_recent(local.world_at, ANNOUNCE_INTERVAL, now) or can_run(log_state, members):
        return False

    world = log_state.world
    if world is None:
        return True
    return world.members != members or world.awaiting != describe_awaited(log_state, members)


def final_membership(state: MembershipState) -> WorldChanged | None:
    """Return the last `WorldChanged` event of a run that has ended.

    The result is ``None`` if the run never had a membership, or if the event is already in the log.

    The event still lists all workers, so that none of them concludes that it was evicted.
    """
    log_state = state.log_state
    end = log_state.finish_event
    if end is None or log_state.world is None:
        return None
    if log_state.world.status == "finished":
        return None

    reason = f"run {end.outcome}: {end.reason}" if end.reason else end.outcome
    return WorldChanged(
        generation=log_state.next_generation,
        run=log_state.run,
        status="finished",
        members=log_state.members,
        reason=reason,
        decided_by=state.proposer,
        restarts=log_state.restarts,
    )


def _make_world_event(
    state: MembershipState, verdict: Verdict, change: _MemberChange, *, paused: bool = False
) -> WorldChanged:
    """Return the event for a change. With `paused`, the job pauses even if it has a quorum."""
    log_state = state.log_state
    members = change.members
    status: Literal["running", "paused"] = "paused"
    if not can_run(log_state, members):
        awaiting = describe_awaited(log_state, members)
    elif paused:
        awaiting = "more workers (until --last-call expires)"
    else:
        status = "running"
        awaiting = ""

    processes = {key_of(member) for member in members}
    added = tuple(
        member.worker for member in members if key_of(member) not in log_state.member_keys
    )
    removed = tuple(
        member.worker for member in log_state.members if key_of(member) not in processes
    )

    evidence = list(itertools.chain.from_iterable(verdict.dead.values()))
    evidence += change.evidence
    evidence += [make_evidence("join", name, name, "registered", certain=False) for name in added]

    outlook = descriptions.describe_job_state(log_state, members, status)
    return WorldChanged(
        generation=log_state.next_generation,
        run=log_state.run,
        status=status,
        members=members,
        reason="; ".join([*change.clauses, outlook]),
        evidence=tuple(evidence),
        decided_by=state.proposer,
        removed=removed,
        added=added,
        awaiting=awaiting,
        leaving=tuple(member.worker for member in members if log_state.is_leaving(member)),
        restarts=log_state.restarts,
        planned=_is_planned(log_state, verdict, status),
        partitioned=change.partitioned,
        first_generation=_first_generation(log_state.world, log_state.next_generation),
    )


def _first_generation(previous: WorldChanged | None, generation: int) -> int:
    """Return the first generation in which training ran, or ``generation`` if there was none."""
    if previous is None:
        return generation
    # Until training starts, each paused membership names itself as the first generation.
    has_never_trained = (
        previous.status == "paused" and previous.first_generation == previous.generation
    )
    return generation if has_never_trained else previous.first_generation


def _is_planned(log_state: LogState, verdict: Verdict, status: str) -> bool:
    """Return whether the next change is graceful, because every link of the ring still works.

    Workers then finish the current step and switch at a step boundary. Any other change breaks the
    links immediately.
    """
    if not log_state.has_ring or not log_state.is_running:
        return False  # No step is in progress.
    if status != "running" or log_state.has_completed():
        return False  # No further step starts.
    if verdict.dead or log_state.breaks:
        return False  # The current step cannot complete.

    done = [member for member in log_state.members if member.worker in verdict.done]
    if len(done) == len(log_state.members):
        return False
    return all(_has_left_gracefully(log_state, member) for member in done)


def _has_left_gracefully(log_state: LogState, member: Member) -> bool:
    """Return whether a worker handed over its micro-batches before it left."""
    evidence = log_state.endings[key_of(member)].evidence
    return evidence.source == "leave" and evidence.observer == member.worker
