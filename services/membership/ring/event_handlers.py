"""Applies the events about a ring's steps, links and members to `LogState`.

A *link* is the connection between two neighbors in the all-reduce ring. A *ledger record*
(`StepsCommitted`) reports a range of committed steps. A long job has many records, so a service
that starts late reads only the latest ones, which is called an *abridged* replay.
"""

from __future__ import annotations

from reknit._utils import frozen
from reknit.events import Member, RingBroken, RingRecovered, StepsCommitted, WorldChanged
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.link_history import LinkHistory
from reknit.services.membership.participants import Worker, key_of
from reknit.services.membership.state import LogState
from reknit.services.membership.state_updates import (
    break_counts_with,
    count_node_failure,
    end_worker,
)


def on_ring_recovered(log_state: LogState, event: RingRecovered) -> LogState:
    """Record that a rebuilt ring has committed its first step.

    A ledger record reports the same step, but an abridged replay may skip that record.
    """
    return _record_commit(_reset_link_history(log_state), event.step)


def on_steps_committed(log_state: LogState, event: StepsCommitted) -> LogState:
    """Record the progress in a ledger record of the current run."""
    if event.generation == log_state.generation:
        log_state = _reset_link_history(log_state)
    log_state = frozen.replace(log_state, worked_seconds=_worked_seconds(log_state, event))
    return _record_commit(log_state, event.last)


def _record_commit(log_state: LogState, step: int) -> LogState:
    return frozen.replace(
        log_state, has_committed=True, committed=max(log_state.committed, step + 1)
    )


def _worked_seconds(log_state: LogState, record: StepsCommitted) -> float:
    """Return the duration of the run's steps.

    An abridged replay omits early records, so their duration is extrapolated from the first known
    one. If that covers steps 90 to 99 in 5 s, the 100 steps are assumed to have taken 50 s.
    """
    if log_state.worked_seconds:
        return log_state.worked_seconds + record.seconds
    earlier_steps = max(0, record.first - log_state.start_step)
    recorded_steps = max(1, record.last + 1 - record.first)
    return record.seconds * (1 + earlier_steps / recorded_steps)


def on_ring_broken(log_state: LogState, event: RingBroken) -> LogState:
    """Record a member's report that its link to another member has broken."""
    if (event.worker, event.incarnation) not in log_state.member_keys:
        return log_state
    peers = {member.worker for member in log_state.members} - {event.worker}
    if event.peer not in peers:
        return log_state
    return frozen.replace(log_state, breaks=(*log_state.breaks, event))


def _reset_link_history(log_state: LogState) -> LogState:
    """Reset the history of connection failures, because the ring has completed a step."""
    inside = {member.worker for member in log_state.members}
    links = frozen.replace(
        log_state.links,
        rebuilds_without_progress=0,
        history=LinkHistory(),
        partitioned=log_state.links.partitioned - inside,
    )
    return frozen.replace(log_state, links=links)


def on_ring_changed(log_state: LogState, world: WorldChanged) -> LogState:
    """Apply a new membership of the current run.

    `log_state.world` is replaced last, so `log_state.members` are the previous members throughout.
    """
    if log_state.is_inherited(world):
        log_state = _inherit_workers(log_state, world)
    log_state = _update_link_history(log_state, world)

    processes = {key_of(member) for member in world.members}
    for member in log_state.members:
        if key_of(member) not in processes and log_state.termination_of(member) is None:
            log_state = _evict(log_state, member, world)

    if world.status == "running":
        log_state = _mark_initial_members(log_state, world)
        has_ring = bool(processes)
    else:
        # A pause creates no ring. An existing one survives if at least one of its members remains.
        has_ring = log_state.has_ring and not processes.isdisjoint(log_state.member_keys)
    if not world.planned:  # After a graceful change, the old ring still finishes its step.
        log_state = frozen.replace(log_state, oldest_running_generation=world.generation)
    return frozen.replace(log_state, world=world, breaks=(), has_ring=has_ring)


def _evict(log_state: LogState, member: Member, world: WorldChanged) -> LogState:
    evidence = [item for item in world.evidence if item.about == member.worker]
    if not evidence:
        # No detector has reported the worker. "join" is the source for a worker that a newer
        # process has displaced, and also serves as the default.
        evidence = [make_evidence("join", member.worker, world.decided_by, world.reason)]
    log_state = end_worker(log_state, member, "evicted", evidence[0])

    has_hung = any(item.source == "progress" and item.certain for item in evidence)
    if has_hung:
        return count_node_failure(log_state, member.node, f"{member.worker} hung")
    return log_state


def _mark_initial_members(log_state: LogState, world: WorldChanged) -> LogState:
    """Mark all members as having the training state if none has it yet.

    They then start together from a checkpoint or from initial weights.
    """
    workers = list(log_state.workers_of(world.members))
    if any(worker.has_state for worker in workers):
        return log_state
    initial = {worker.worker: frozen.replace(worker, has_state=True) for worker in workers}
    return frozen.replace(log_state, workers={**log_state.workers, **initial})


def _inherit_workers(log_state: LogState, world: WorldChanged) -> LogState:
    """Register the members of a ring that was running when the broker lost its event log.

    Live members register again in the new log. A member that has died meanwhile does not, and the
    failure detector can evict it only if it has an entry in `workers`.
    """
    workers = dict(log_state.workers)
    for member in world.members:
        inherited = Worker(
            member.worker,
            member.incarnation,
            member.node,
            member.pid,
            member.address,
            seq=log_state.world_seq,
        )
        registered = workers.setdefault(member.worker, inherited)
        if registered.key != inherited.key:
            evidence = make_evidence(
                "join", member.worker, member.worker, "replaced by another process"
            )
            log_state = end_worker(log_state, member, "died", evidence)
    return frozen.replace(log_state, workers=workers)


def _update_link_history(log_state: LogState, event: WorldChanged) -> LogState:
    """Update the connection failure history of the all-reduce ring after a membership change.

    There are three cases:

    * Workers have only died or left. The history of the links between the survivors is kept.
    * The same workers reconnect after a link broke. The retry and the broken link are recorded, so
      that repeated failures lead to a different ring order or to an eviction.
    * After any other change, such as a join or an eviction for a partition, the history is reset.
    """
    processes = {key_of(member) for member in event.members}
    has_only_shrunk = processes < log_state.member_keys and not event.partitioned
    is_rebuild = processes == log_state.member_keys and bool(log_state.breaks)
    if has_only_shrunk:
        # Removing a dead worker does not repair other links.
        links = frozen.replace(
            log_state.links,
            history=log_state.links.history.among({worker for worker, _ in processes}),
        )
    elif is_rebuild:
        links = frozen.replace(
            log_state.links,
            rebuilds_without_progress=log_state.links.rebuilds_without_progress + 1,
            # One break makes the other workers close their links too, so only the first one counts.
            break_counts=break_counts_with(log_state, log_state.breaks[0]),
            history=log_state.links.history.after(log_state.members, log_state.breaks),
        )
    else:
        links = frozen.replace(
            log_state.links,
            rebuilds_without_progress=0,
            history=LinkHistory(),
            partitioned=log_state.links.partitioned | set(event.partitioned),
        )
    return frozen.replace(log_state, links=links)
