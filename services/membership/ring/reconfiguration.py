"""Computes the next set of workers for a job in ring mode.

During training, the membership changes only if a worker has failed or left, a connection has
broken, a new worker is ready to join, or a spare worker can be activated. Before training, the job
is reported as paused until `admission.may_start` returns True.

The failure detector's `Verdict` lists the members that are `dead` (failed) or `done` (finished or
left). Both kinds are `gone`. This module combines the rules of `admission` (which workers may join
and train) and `failure_batching` (how long a removal waits for further failures).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from reknit.events import Member, WorldChanged
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import has_elapsed, is_recent
from reknit.services.membership.participants import Worker
from reknit.services.membership.quarantine import Quarantine
from reknit.services.membership.state import LogState, MembershipState
from reknit.services.membership.topology import build_topology

from . import descriptions, retries
from .admission import (
    can_run,
    describe_awaited,
    has_quorum,
    has_starting_workers,
    is_admission_due,
    may_start,
    needs_final_checkpoint,
    next_members,
    quarantined_with_waiting_workers,
    unquarantined_waiting_workers,
    waiting_workers,
    workers_to_admit,
)
from .failure_batching import is_removal_due, is_ring_rebuild_due, removable_workers
from .failure_detector import Verdict
from .link_repair import rebuild_ring
from .order import first_order
from .world_events import MemberChange, make_world_event

# Seconds that started processes may take to register before the job is published as paused.
REGISTRATION_GRACE_SECONDS = 60.0
# Minimum seconds between two updates of what a paused job is waiting for.
ANNOUNCE_INTERVAL = 1.0


class _Joiners(NamedTuple):
    """The waiting workers that a change admits, and the reasons why others keep waiting."""

    admitted: Sequence[Worker]
    quarantined: Mapping[str, Quarantine]  # By node name.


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


# ------------------------------------------------------------------------ Changing an existing ring


def _propose_change(state: MembershipState, verdict: Verdict, now: float) -> WorldChanged | None:
    """Return the next change of a ring that has started training, or ``None`` if none is due."""
    log_state = state.log_state
    local = state.local
    admitted = workers_to_admit(log_state, local, verdict.gone, now)
    should_admit = bool(admitted) and is_admission_due(
        local, now, expects_more=has_starting_workers(log_state)
    )
    if not should_admit and not _is_change_due_without_joiners(log_state, local, verdict, now):
        return None

    joiners = _Joiners(admitted, quarantined_with_waiting_workers(log_state, local, now))
    if _needs_all_joiners(log_state, verdict, joiners):
        # Admitting quarantined workers is better than pausing.
        joiners = _Joiners(admitted=waiting_workers(log_state), quarantined={})

    if not verdict.gone and is_ring_rebuild_due(log_state, local, verdict, now):
        change = rebuild_ring(log_state, joiners.admitted)
    else:
        members = next_members(log_state, verdict.gone, joiners=joiners.admitted)
        change = MemberChange(members, descriptions.describe_departures(log_state, verdict))

    clauses = [*change.clauses, *_describe_additions(log_state, verdict, change.members, joiners)]
    return make_world_event(state, verdict, change._replace(clauses=clauses))


def _needs_all_joiners(log_state: LogState, verdict: Verdict, joiners: _Joiners) -> bool:
    """Return whether the job would pause while quarantined workers keep waiting."""
    if not joiners.quarantined:
        return False
    return not can_run(log_state, next_members(log_state, verdict.gone, joiners=joiners.admitted))


def _describe_additions(
    log_state: LogState, verdict: Verdict, members: tuple[Member, ...], joiners: _Joiners
) -> list[str]:
    """Describe the workers that a change activates, and those that keep waiting."""
    clauses = [
        *descriptions.describe_promotions(log_state.members, members),
        *descriptions.describe_joins(joiners.admitted, members),
    ]
    if _must_resume_to_save(log_state, verdict):
        clauses.append("resuming to save a checkpoint before workers leave")
    clauses += descriptions.describe_quarantined(joiners.quarantined)
    return clauses


def _is_change_due_without_joiners(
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


# ------------------------------------------------------------------ Starting or awaiting a new ring


def _propose_without_ring(
    state: MembershipState, verdict: Verdict, staying: Sequence[Member], now: float
) -> WorldChanged | None:
    """Return the membership that starts a new ring, or that states what the job waits for.

    A ring starts once the backoff after a failure has ended and `may_start` permits it.
    Workers of quarantined nodes take part only if the quorum needs them.
    """
    log_state = state.log_state
    local = state.local
    members = [log_state.workers[member.worker] for member in staying]
    candidates = [*members, *unquarantined_waiting_workers(log_state, local, now)]
    if not has_quorum(log_state, candidates):
        candidates = [*members, *waiting_workers(log_state)]

    has_removals = bool(removable_workers(log_state, verdict))
    retry_at = retries.next_attempt_at(log_state, local.broker_time(now))
    if retry_at is None and may_start(log_state, local, candidates, now):
        return _propose_new_ring(state, verdict, candidates)
    # The announcement of a retry keeps all members, so departed members must be removed first.
    if retry_at is None or has_removals:
        return _propose_pause(state, verdict, candidates, now)
    return _announce_retry(state, verdict, retry_at)


def _announce_retry(
    state: MembershipState, verdict: Verdict, retry_at: float
) -> WorldChanged | None:
    """Return the event with the time of the next attempt, unless it has been published."""
    log_state = state.log_state
    assert log_state.ring_attempt is not None
    if log_state.world is not None and log_state.world.retry_at == retry_at:
        return None
    return msgspec.structs.replace(
        make_world_event(state, verdict, MemberChange(log_state.members), paused=True),
        reason=(
            "the script failed again without progress, so training pauses for "
            f"{log_state.ring_attempt.pause:.0f} s"
        ),
        awaiting="the next attempt",
        retry_at=retry_at,
    )


def _propose_new_ring(
    state: MembershipState,
    verdict: Verdict,
    present: Sequence[Worker],
) -> WorldChanged:
    """Return the membership of a new all-reduce ring."""
    log_state = state.log_state
    members = first_order(present, log_state.max_active, build_topology(log_state, state.local))
    expected = log_state.max_active + log_state.settings.spares
    started = "ring restarted" if log_state.has_committed else "ring started"
    clauses = descriptions.describe_departures(log_state, verdict)
    clauses.append(f"{started}: {len(present)} of {expected} workers registered")
    return make_world_event(state, verdict, MemberChange(members, clauses))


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

    change = MemberChange(members, descriptions.describe_departures(log_state, verdict))
    return make_world_event(state, verdict, change, paused=True)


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
