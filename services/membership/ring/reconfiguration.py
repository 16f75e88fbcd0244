"""Computes the next set of workers for a job in ring mode, and describes the reason for the change.

During training, the membership changes only if a worker has failed or left, a connection has
broken, a new worker is ready to join, or a spare worker can be activated. Before training, the job
is reported as paused until `admission.may_start` returns True.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from reknit._utils.formatting import format_count
from reknit.events import Evidence, Member, TargetsSet, WorldChanged
from reknit.job.status.worker_counts import describe_group_size
from reknit.services.membership import topology
from reknit.services.membership.admission import (
    admissible_workers,
    has_quorum,
    has_starting_workers,
    is_admission_due,
    is_suspect,
    may_start,
    members_without,
    needs_final_checkpoint,
    quarantined_with_waiting_workers,
    status_of,
    syncing_joiners,
    target_worker_counts,
    waiting_workers,
    workers_to_admit,
)
from reknit.services.membership.failure_detector import (
    Verdict,
    is_removal_due,
    is_ring_rebuild_due,
    make_evidence,
    removable_workers,
)
from reknit.services.membership.quarantine import Quarantine
from reknit.services.membership.state import (
    LogState,
    MembershipState,
    Worker,
    links_with_this_break,
)

from . import ring_order, ring_retries
from .ring_order import exploratory_order, first_order, order_without, route_around

BOOT = 60.0
"""Seconds that started processes may take to register before the job is published as paused."""
ANNOUNCE_EVERY = 1.0  # Minimum seconds between two updates of what a paused job is waiting for.


def propose(state: MembershipState, verdict: Verdict, now: float) -> WorldChanged | None:
    """Return the next membership change, or ``None`` if none is due."""
    log_state = state.log_state
    if not log_state.open:
        return None
    staying = [m for m in log_state.members if m.worker not in verdict.gone]
    if staying and log_state.has_ring:
        return _propose_change(state, verdict, now)
    if log_state.completed() or log_state.stop is not None:
        return None  # The run is ending, so no new ring starts.
    return _propose_without_ring(state, verdict, staying, now)


def _propose_without_ring(
    state: MembershipState, verdict: Verdict, staying: Sequence[Member], now: float
) -> WorldChanged | None:
    """Return the membership that starts a new ring, or one that states what the job is waiting for."""
    log_state = state.log_state
    local = state.local
    inside = [log_state.workers[m.worker] for m in staying]
    present = [*inside, *admissible_workers(log_state, local, now)]
    if not has_quorum(log_state, present):
        present = [*inside, *waiting_workers(log_state)]
    if not removable_workers(log_state, verdict) or is_removal_due(log_state, local, verdict, now):
        responsive = [w for w in present if not is_suspect(log_state, local, w, now)]
        state_holders = [w for w in responsive if w.current]
        alone = needs_final_checkpoint(
            log_state, [w.member("active") for w in state_holders]
        )  # Every worker with the state is leaving.
        if state_holders and (has_quorum(log_state, responsive) or alone):
            return _propose_new_ring(state, verdict, responsive, state_holders)
    retry_at = ring_retries.next_attempt_at(log_state, now + local.ahead)
    if retry_at is None and may_start(log_state, local, present, now):
        return _propose_new_ring(state, verdict, present, ())
    if retry_at is None or removable_workers(log_state, verdict):
        return _propose_pause(state, verdict, present, now)
    return _announce_retry(state, verdict, retry_at)


def _announce_retry(
    state: MembershipState, verdict: Verdict, retry_at: float
) -> WorldChanged | None:
    """Return the event that gives the time of the next attempt, unless that time has been published."""
    log_state = state.log_state
    assert log_state.ring_attempt is not None
    if log_state.world is not None and log_state.world.retry_at == retry_at:
        return None
    return msgspec.structs.replace(
        _make_world_event(state, verdict, log_state.members, (), paused=True),
        reason=(
            "the script failed again without progress, so training pauses for "
            f"{log_state.ring_attempt.pause:.0f} s"
        ),
        awaiting="the next attempt",
        retry_at=retry_at,
    )


def propose_targets(state: MembershipState) -> TargetsSet | None:
    """Return the target number of workers for each node, or ``None`` if the published targets are up to date."""
    log_state = state.log_state
    wanted = target_worker_counts(log_state)
    if (
        not log_state.open
        or log_state.completed()
        or log_state.stop is not None
        or wanted == log_state.targets
    ):
        return None
    if not wanted:
        return None  # The host list no longer specifies slots, so nodes keep their current workers.
    return TargetsSet(
        run=log_state.run,
        targets=wanted,
        reason=_describe_targets(log_state, wanted),
        decided_by=state.proposer,
        spares=log_state.spec.spares if log_state.spec is not None else 0,
    )


def _describe_targets(log_state: LogState, targets: dict[str, int]) -> str:
    nodes = format_count(len(targets), "node")
    if log_state.scaled is None:
        return f"the host list sets the worker count of {nodes}"
    if log_state.mode == "ring":
        return f"scaled to {format_count(log_state.scaled, 'worker')} on {nodes}"
    requester = "the autoscaler" if log_state.scaled_for else "`reknit scale`"
    return f"{requester} requested {format_count(log_state.scaled, 'rank')}"


def _propose_change(state: MembershipState, verdict: Verdict, now: float) -> WorldChanged | None:
    """Return the next membership change of a job that has already started training, or ``None`` if none is due."""
    log_state = state.log_state
    local = state.local
    admitted, syncing_workers = (
        workers_to_admit(log_state, local, verdict.gone, now),
        syncing_joiners(log_state, verdict.gone),
    )
    relink = is_ring_rebuild_due(log_state, local, verdict, now)
    promote = (
        not removable_workers(log_state, verdict)
        and members_without(log_state, (), joiners=()) != log_state.members
    )
    join = bool(admitted) and is_admission_due(local, now, others=bool(syncing_workers))
    stopped = log_state.world is not None and log_state.world.status == "paused"
    save = stopped and needs_final_checkpoint(
        log_state, [m for m in log_state.members if m.worker not in verdict.gone]
    )
    if not (relink or promote or join or save or is_removal_due(log_state, local, verdict, now)):
        return None
    members = members_without(log_state, verdict.gone, joiners=admitted)
    quarantined = quarantined_with_waiting_workers(log_state, local, now)
    if (syncing_workers or quarantined) and status_of(log_state, members)[0] == "paused":
        # Admitting syncing or quarantined workers is better than pausing. They finish syncing
        # inside the ring.
        admitted = waiting_workers(log_state)
        syncing_workers = ()
        quarantined = {}
        members = members_without(log_state, verdict.gone, joiners=admitted)
    clauses = _describe_departures(log_state, verdict)
    evidence: list[Evidence] = []
    partitioned: frozenset[str] = frozenset()
    if relink and not clauses:
        clauses.append(_describe_rebuild(log_state))
        evidence = [make_evidence("ring", b.peer, b.worker, b.error) for b in log_state.breaks]
        partitioned = _partitioned_members(log_state)
        if partitioned:
            members = members_without(log_state, verdict.gone | partitioned, joiners=admitted)
            linkage = log_state.linkage.after(log_state.members, log_state.breaks)
            evidence = [
                *ring_order.partition_evidence(
                    sorted(partitioned), {m.worker for m in members}, linkage
                )
            ]
        members, rerouted = _reroute_ring(log_state, members)
        clauses += (
            [_describe_partition(sorted(partitioned))]
            if partitioned
            else [rerouted]
            if rerouted
            else []
        )
    clauses += _describe_promotions(log_state.members, members) + _describe_joins(admitted, members)
    clauses += ["resuming to save a checkpoint before workers leave"] if save else []
    clauses += _describe_syncing(syncing_workers) + _describe_quarantined(quarantined)
    return _make_world_event(
        state, verdict, members, clauses, evidence=evidence, partitioned=tuple(sorted(partitioned))
    )


def _partitioned_members(log_state: LogState) -> frozenset[str]:
    """Return the members to evict because of a network partition; empty if the rest would lack a quorum."""
    linkage = log_state.linkage.after(log_state.members, log_state.breaks)
    stay = ring_order.surviving_partition(
        log_state.members, linkage, log_state.relinks, log_state.workers, log_state.partitioned
    )
    if len(stay) == len(log_state.members) or status_of(log_state, stay)[0] == "paused":
        return frozenset()
    return frozenset(m.worker for m in log_state.members) - {m.worker for m in stay}


def _reroute_ring(
    log_state: LogState, members: tuple[Member, ...]
) -> tuple[tuple[Member, ...], str]:
    """Reorder the workers in the all-reduce ring to avoid failed connections, and describe the change.

    The first choice avoids all links that failed to connect, the second tries untested links, and
    the third avoids links that broke repeatedly.
    """
    linkage = log_state.linkage.after(log_state.members, log_state.breaks)
    counts = links_with_this_break(log_state)
    inside = {m.worker for m in members}
    unmade = [link for link in sorted(linkage.unmade) if inside.issuperset(link)]
    order = order_without(members, linkage.unmade, counts) if unmade else None
    if order is None:
        exploratory = exploratory_order(members, linkage) if unmade else None
        if exploratory is None:
            return route_around(members, counts)
        return exploratory, "no ring order avoids the failed links, so trying untested links"
    named = _join_names([f"{a}→{b}" for a, b in unmade])
    return order, f"cannot connect {named}, so reordering the ring" if order != members else ""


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
    members = first_order(
        present, log_state.max_active, topology.build_topology(log_state, state.local)
    )
    expected = log_state.max_active + (log_state.spec.spares if log_state.spec else 0)
    started = "ring restarted" if log_state.has_committed else "ring started"
    clauses = [
        *_describe_departures(log_state, verdict),
        f"{started}: {len(present)} of {expected} workers registered",
    ]
    clauses += _describe_state_holders(state_holders)
    return _make_world_event(state, verdict, members, clauses)


def _propose_pause(
    state: MembershipState, verdict: Verdict, present: Sequence[Worker], now: float
) -> WorldChanged | None:
    """Return a membership change that pauses the job, if all workers were lost or too few nodes have joined."""
    log_state = state.log_state
    local = state.local
    # Ignore measured latencies here, because their fluctuations would cause needless membership
    # changes.
    members = first_order(present, log_state.max_active, topology.build_topology(log_state))
    clauses = _describe_departures(log_state, verdict)
    if removable_workers(log_state, verdict):
        due = is_removal_due(log_state, local, verdict, now)
        return _make_world_event(state, verdict, members, clauses, paused=True) if due else None
    if not log_state.started and not present:
        # The job is still starting. An agent can take minutes to import torch before its first
        # fork.
        return None
    grace_period = log_state.spec.last_call if log_state.spec else 0.0
    if has_starting_workers(log_state):
        grace_period += BOOT
    since = local.no_ring_since
    if since is None or now - since < grace_period or now - local.world_at < ANNOUNCE_EVERY:
        return None
    status, awaiting = status_of(log_state, members)
    world = log_state.world
    if status == "running" or (
        world is not None and (world.members, world.awaiting) == (members, awaiting)
    ):
        return None
    return _make_world_event(state, verdict, members, clauses, paused=True)


def final_membership(state: MembershipState) -> WorldChanged | None:
    """Return the last `WorldChanged` event of a run that has ended, or ``None`` if none needs to be published.

    The event still lists all workers, so that none of them concludes that it was evicted.
    """
    log_state = state.log_state
    if log_state.over is None or log_state.world is None or log_state.world.status == "finished":
        return None
    return WorldChanged(
        generation=log_state.next_generation,
        run=log_state.run,
        status="finished",
        members=log_state.members,
        reason=f"run {log_state.over.outcome}: {log_state.over.reason}"
        if log_state.over.reason
        else log_state.over.outcome,
        decided_by=state.proposer,
        restarts=log_state.restarts,
    )


def _make_world_event(
    state: MembershipState,
    verdict: Verdict,
    members: Sequence[Member],
    clauses: Sequence[str],
    *,
    evidence: Sequence[Evidence] = (),
    paused: bool = False,
    partitioned: tuple[str, ...] = (),
) -> WorldChanged:
    """Create a `WorldChanged` event whose reason consists of `clauses` and the resulting state of the job."""
    log_state = state.log_state
    status, awaiting = status_of(log_state, members)
    if paused and status == "running":  # There is a quorum, but more workers are expected.
        status = "paused"
        awaiting = "more workers (until --last-call expires)"
    before = log_state.member_keys
    after = {(m.worker, m.incarnation) for m in members}
    added = tuple(m.worker for m in members if (m.worker, m.incarnation) not in before)
    dead = [e for about in verdict.dead.values() for e in about]
    slots = log_state.terms.slots if log_state.terms else 0
    continues = log_state.has_ring and len(added) < len(members)
    outlook = (
        _describe_job_state(members, status, slots=slots, continues=continues)
        if members or before
        else "no worker is ready yet"
    )
    return WorldChanged(
        generation=log_state.next_generation,
        run=log_state.run,
        status=status,
        members=tuple(members),
        reason="; ".join([*clauses, outlook]),
        evidence=(
            *dead,
            *evidence,
            *(make_evidence("join", name, name, "registered", certain=False) for name in added),
        ),
        decided_by=state.proposer,
        removed=tuple(
            m.worker for m in log_state.members if (m.worker, m.incarnation) not in after
        ),
        added=added,
        awaiting=awaiting,
        leaving=tuple(m.worker for m in members if log_state.is_leaving(m)),
        restarts=log_state.restarts,
        planned=_is_planned(log_state, verdict, status),
        partitioned=partitioned,
        first_generation=_first_generation(log_state.world, log_state.next_generation),
    )


def _first_generation(previous: WorldChanged | None, generation: int) -> int:
    """Return the number of the first membership generation in which training ran, or ``generation`` if none has."""
    if previous is None or (
        previous.status == "paused" and previous.first_generation == previous.generation
    ):
        return generation
    return previous.first_generation


def _is_planned(log_state: LogState, verdict: Verdict, status: str) -> bool:
    """Return whether the next membership change is graceful: every link of the current ring still works.

    Workers then finish the current step and switch at a step boundary. Any other change breaks the
    links immediately.
    """
    if (
        not log_state.has_ring
        or log_state.world is None
        or log_state.world.status != "running"
        or status != "running"
    ):
        return False  # No step is in progress, or no further step may start.
    if verdict.dead or log_state.breaks or log_state.completed():
        return False  # The current step cannot complete, or it is the last step.
    done = [m for m in log_state.members if m.worker in verdict.done]
    return len(done) < len(log_state.members) and all(
        _left_gracefully(log_state, m.worker, m.incarnation) for m in done
    )


def _left_gracefully(log_state: LogState, worker: str, incarnation: int) -> bool:
    """Return whether a worker handed over its micro-batches before it left, so that the ring was not interrupted."""
    ending = log_state.endings[worker, incarnation]
    return ending.evidence.source == "leave" and ending.evidence.observer == worker


# --------------------------------------------------------------------------------------------- Descriptions of a change


_LISTED = 4
_GROUP_SUMMARIES = {
    "exit": "processes exited or scripts raised exceptions",
    "dying": "processes are exiting",
    "refused": "connections refused",
    "leave": "agents left",
    "verification": "data or results differ from the other workers'",
    "join": "replaced, or their agents were restarted",
    "disconnect": "unresponsive, confirmed by a second source",
    "heartbeat": "unresponsive, confirmed by a second source",
    "progress": "blocking other workers",
}


def _join_names(items: Sequence[str]) -> str:
    """Format names as `a`, `a and b` or `a, b and c`, truncating long lists."""
    if len(items) > _LISTED:
        items = [*items[: _LISTED - 1], f"{len(items) - _LISTED + 1} more"]
    return (
        items[0]
        if len(items) == 1
        else f"{', '.join(items[:-1])} and {items[-1]}"
        if items
        else "none"
    )


def _summarize_evidence(evidence: Sequence[Evidence]) -> str:
    """Summarize the evidence that a worker has failed, without duplicates."""
    details = [e.detail for e in evidence if e.source != "ring"]
    ring = [e.detail for e in evidence if e.source == "ring"]
    return ", ".join(
        dict.fromkeys(
            details + (ring if len(ring) < 2 else ["ring neighbors lost their connections"])
        )
    )


def _describe_departures(log_state: LogState, verdict: Verdict) -> list[str]:
    """Describe the workers that died, left or finished, for the reason text of a membership change."""
    clauses = _describe_failures(log_state, verdict)
    done = {m.worker: log_state.ending(m) for m in log_state.members if m.worker in verdict.done}
    finished = [worker for worker, ending in done.items() if ending is not None and ending.complete]
    left = [worker for worker in done if worker not in finished]
    clauses += [f"{_join_names(left)} left gracefully"] if left else []
    return clauses + ([f"{_join_names(finished)} finished"] if finished else [])


def _describe_failures(log_state: LogState, verdict: Verdict) -> list[str]:
    """Describe which workers died and how that was detected.

    Many simultaneous failures are grouped by cause.
    """
    dead = [m.worker for m in log_state.members if m.worker in verdict.dead]
    if len(dead) < _LISTED:
        few: dict[tuple[str, str], list[str]] = {}
        for worker in dead:
            why = _summarize_evidence(verdict.dead[worker])
            # Workers that were replaced for the same reason, such as a restart of their agent,
            # share one clause.
            replaced = verdict.dead[worker][0].source == "join"
            few.setdefault((why, "" if replaced else worker), []).append(worker)
        return [f"{_join_names(workers)} died: {why}" for (why, _), workers in few.items()]
    groups: dict[str, list[str]] = {}
    for worker in dead:
        evidence = verdict.dead[worker]
        settled = next((e for e in evidence if e.certain), evidence[0])
        groups.setdefault(settled.source, []).append(worker)
    return [
        f"{_join_names(workers)} died: {_GROUP_SUMMARIES.get(source, source)}"
        for source, workers in groups.items()
    ]


def _describe_joins(joiners: Sequence[Worker], members: Sequence[Member]) -> list[str]:
    """Describe the workers that joined, joined as spares, or rejoined with training state."""
    spares = {m.worker for m in members if m.role == "spare"}
    clauses = []
    back = [w for w in joiners if w.has_state_of >= 0]
    active = [w.worker for w in joiners if w not in back and w.worker not in spares]
    spare = [w.worker for w in joiners if w not in back and w.worker in spares]
    if active:
        clauses.append(f"{_join_names(active)} joined")
    if spare:
        clauses.append(
            f"{_join_names(spare)} joined as {'a spare' if len(spare) == 1 else 'spares'}"
        )
    clauses += [f"{w.worker} rejoined with the state of step {w.has_state_of}" for w in back]
    return clauses


def _describe_syncing(candidates: Sequence[Worker]) -> list[str]:
    """Return a message that names the joining workers that are still copying the training state."""
    one = len(candidates) == 1
    return (
        [f"{_join_names([w.worker for w in candidates])} {'is' if one else 'are'} still syncing"]
        if candidates
        else []
    )


def _describe_quarantined(quarantined: Mapping[str, Quarantine]) -> list[str]:
    """Describe the quarantined nodes whose workers are waiting for admission."""
    return [f"{node} is not admitted ({why.reason})" for node, why in sorted(quarantined.items())]


def _describe_state_holders(state_holders: Sequence[Worker]) -> list[str]:
    """Describe the joining workers that have the training state after all previous members were lost."""
    has = "has" if len(state_holders) == 1 else "have"
    return (
        [f"{_join_names([w.worker for w in state_holders])} {has} the latest state"]
        if state_holders
        else []
    )


def _describe_promotions(before: Sequence[Member], members: Sequence[Member]) -> list[str]:
    """Return a message that names the spare workers that a membership change promotes to active workers."""
    spares = {m.worker for m in before if m.role == "spare"}
    promoted = [m.worker for m in members if m.role == "active" and m.worker in spares]
    be = "was" if len(promoted) == 1 else "were"
    return [f"{_join_names(promoted)} {be} promoted from spare"] if promoted else []


def _describe_rebuild(log_state: LogState) -> str:
    """Return a message that explains why the ring is rebuilt although no worker has failed."""
    divergence = next((b for b in log_state.breaks if b.diverged), None)
    if divergence is not None:
        return f"{divergence.worker} reset the ring because results differ ({divergence.error})"
    first = log_state.breaks[0]
    error = f": {first.error}" if first.error else ""
    return (
        f"link {first.worker}–{first.peer} broke ({first.worker} lost its {first.side}{error}), "
        "but no worker died"
    )


def _describe_partition(out: Sequence[str]) -> str:
    """Describe the workers that are evicted because of a network partition."""
    one = len(out) == 1
    return (
        f"network partition: {_join_names(out)} {'is' if one else 'are'} evicted until "
        "connectivity is restored"
    )


def _describe_job_state(
    members: Sequence[Member], status: str, *, slots: int, continues: bool
) -> str:
    """Describe the state of the job after a membership change."""
    one = len(members) == 1
    workers_text = describe_group_size(members, slots)
    if status == "paused":
        # The `awaiting` field has the details.
        return "too few nodes to continue" if members else "no workers remain"
    action = ("continues" if one else "continue") if continues else ("starts" if one else "start")
    return f"{workers_text} {action}"
