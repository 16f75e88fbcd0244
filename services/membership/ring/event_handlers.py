"""Applies the events about a ring's steps, links and members to `LogState`.

A service that starts late in a long job reads only the latest `StepsCommitted` records, which is
called an *abridged* replay.
"""

from __future__ import annotations

from reknit._utils.frozen import replace
from reknit.events import RingBroken, RingRecovered, StepsCommitted, WorldChanged
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.participants import Worker, key_of
from reknit.services.membership.state import LogState, RingLinks
from reknit.services.membership.state_updates import (
    break_counts_with,
    count_node_failure,
    end_worker,
)


def on_ring_recovered(log_state: LogState, event: RingRecovered) -> LogState:
    """Record the first step of a rebuilt ring, whose record an abridged replay may skip."""
    return _record_commit(log_state, event.generation, event.step)


def on_steps_committed(log_state: LogState, event: StepsCommitted) -> LogState:
    """Record the progress of the current run."""
    seconds = log_state.worked_seconds + event.seconds
    if not log_state.worked_seconds:  # Extrapolate to the steps that an abridged replay omits.
        earlier_steps = max(0, event.first - log_state.start_step)
        seconds *= 1 + earlier_steps / max(1, event.last + 1 - event.first)
    return _record_commit(replace(log_state, worked_seconds=seconds), event.generation, event.last)


def _record_commit(log_state: LogState, generation: int, step: int) -> LogState:
    links = log_state.links
    if generation == log_state.generation:  # The ring works, so its failures to connect are over.
        outside = links.partitioned - {member.worker for member in log_state.members}
        links = RingLinks(links.break_counts, partitioned=outside)
    return replace(
        log_state, links=links, has_committed=True, committed=max(log_state.committed, step + 1)
    )


def on_ring_broken(log_state: LogState, event: RingBroken) -> LogState:
    """Record a member's report that its link to another member has broken."""
    incarnations = dict(log_state.member_keys)
    if incarnations.pop(event.worker, None) != event.incarnation or event.peer not in incarnations:
        return log_state
    return replace(log_state, breaks=(*log_state.breaks, event))


def on_ring_changed(log_state: LogState, world: WorldChanged) -> LogState:
    """Apply a new membership of the current run."""
    if log_state.is_inherited(world):
        log_state = _inherit_workers(log_state, world)
    before, after = log_state.member_keys, set(map(key_of, world.members))

    links = log_state.links
    if after < before and not world.partitioned:  # Removing a dead worker repairs no other link.
        links = replace(links, history=links.history.among(dict(after)))
    elif after == before and log_state.breaks:  # Repeated rebuilds lead to a new order or eviction.
        links = RingLinks(
            # One break makes the other workers close their links too, so only the first one counts.
            break_counts_with(log_state, log_state.breaks[0]),
            links.rebuilds_without_progress + 1,
            links.history.after(log_state.members, log_state.breaks),
            links.partitioned,
        )
    else:
        links = RingLinks(
            links.break_counts, partitioned=links.partitioned.union(world.partitioned)
        )

    for member in log_state.members:
        if key_of(member) in after or log_state.termination_of(member):
            continue
        evidence = [item for item in world.evidence if item.about == member.worker]
        # Without a detector's report, a newer process has displaced the worker.
        cause = (
            evidence[0]
            if evidence
            else make_evidence("join", member.worker, world.decided_by, world.reason)
        )
        log_state = end_worker(log_state, member, "evicted", cause)
        if any(item.source == "progress" and item.certain for item in evidence):
            log_state = count_node_failure(log_state, member.node, f"{member.worker} hung")

    # A pause creates no ring. An existing one survives if at least one of its members remains.
    has_ring = log_state.has_ring and bool(before & after)
    if world.status == "running":
        has_ring = bool(after)
        workers = list(log_state.workers_of(world.members))
        if not any(worker.has_state for worker in workers):
            # The members start together, from a checkpoint or from the initial weights.
            initial = {worker.worker: replace(worker, has_state=True) for worker in workers}
            log_state = replace(log_state, workers={**log_state.workers, **initial})
    if not world.planned:  # After a planned change, the old ring still finishes its step.
        log_state = replace(log_state, oldest_running_generation=world.generation)
    return replace(log_state, world=world, breaks=(), links=links, has_ring=has_ring)


def _inherit_workers(log_state: LogState, world: WorldChanged) -> LogState:
    """Register the members of a ring that was running when the broker lost its event log.

    A member that has died meanwhile does not register again, but needs an entry to be evicted.
    """
    workers = dict(log_state.workers)
    for member in world.members:
        name = member.worker
        inherited = Worker(
            name,
            member.incarnation,
            member.node,
            member.pid,
            member.address,
            seq=log_state.world_seq,
        )
        if workers.setdefault(name, inherited).key != inherited.key:
            evidence = make_evidence("join", name, name, "replaced by another process")
            log_state = end_worker(log_state, member, "died", evidence)
    return replace(log_state, workers=workers)
