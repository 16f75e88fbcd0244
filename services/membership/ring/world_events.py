"""Builds the `WorldChanged` events of ring mode. `reconfiguration` decides when one is due."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Literal, NamedTuple

from reknit.events import Evidence, Member, WorldChanged
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.participants import key_of
from reknit.services.membership.state import LogState, MembershipState

from . import descriptions
from .admission import can_run, describe_awaited
from .failure_detector import Verdict


class MemberChange(NamedTuple):
    """The next members of a ring, and the explanation of the change."""

    members: tuple[Member, ...]
    clauses: Sequence[str] = ()  # The parts of the event's reason.
    evidence: Sequence[Evidence] = ()  # Evidence in addition to that against dead workers.
    partitioned: tuple[str, ...] = ()  # The workers that are evicted for a network partition.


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


def make_world_event(
    state: MembershipState, verdict: Verdict, change: MemberChange, *, paused: bool = False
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

    # These members have finished their loop or have left, without a failure.
    done = [member for member in log_state.members if member.worker in verdict.done]
    if len(done) == len(log_state.members):
        return False  # No member remains to switch at a step boundary.
    return all(_has_left_gracefully(log_state, member) for member in done)


def _has_left_gracefully(log_state: LogState, member: Member) -> bool:
    """Return whether a worker handed over its micro-batches before it left."""
    ending = log_state.endings[key_of(member)]
    evidence = ending.evidence
    return (
        ending.how == "left" and evidence.source == "leave" and evidence.observer == member.worker
    )
