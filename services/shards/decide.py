"""The shards service's decision logic, which assigns micro-batches and work items to workers.

Each step has a fixed number of micro-batches, whose indices are called *slots*. A *plan* assigns a
contiguous range of slots to each worker. With 8 slots, two equal workers get 0..3 and 4..7. If the
second worker turns out to take three times as long, a new plan assigns 0..5 and 6..7.

An assignment takes effect only after it is stored in the event log. If the service is killed before
publishing an assignment, it recomputes the assignment after a restart. If two instances publish
concurrently, compare-and-set ensures that only one succeeds.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import xxhash

from reknit._utils.formatting import format_count
from reknit.bus.service_runner.reducer_types import (
    Decision,
    Publication,
    ReducerInput,
    Tick,
    not_yet_requested,
)
from reknit.events import (
    Event,
    LeaseGranted,
    Member,
    NodeHeartbeat,
    Range,
    ServerHeartbeat,
    ShardsPlanned,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.job.leases import state as lease_state
from reknit.job.sampling.micro_batch_assignment import split

from . import speed
from .leases import grant_leases
from .state import Key, ShardsState, apply_event, apply_heartbeat, key_of


def decide(state: ShardsState, input_: ReducerInput) -> Decision[ShardsState]:
    """Apply an event, heartbeat or tick to a job's state, and return the events to publish.

    Nothing is published while the event log is being replayed at startup.
    """
    event = input_.event
    if isinstance(event, WorkerHeartbeat) and input_.live:
        return Decision(apply_heartbeat(state, event))
    if isinstance(event, WorkerHeartbeat | NodeHeartbeat | ServerHeartbeat):
        return Decision(state)
    if isinstance(event, Event):
        state = apply_event(state, event, input_.seq, input_.trace)
        state = _apply_to_leases(state, event, input_.seq)

    is_done = state.over and not state.leases.leases
    if is_done or not input_.live:
        return Decision(state)

    plan, state = _next_plan(state, input_.now, is_tick=isinstance(event, Tick))
    publications = []
    if plan is not None:
        publications.append(_plan_event(state, plan))
    publications += grant_leases(state.leases, state.job, state.granted_seq)

    new, requested_at = not_yet_requested(publications, state.requested_at, input_.now)
    state = dataclasses.replace(state, requested_at=requested_at)
    if plan is not None and any(publication.event is plan for publication in new):
        return Decision(state, new, _describe_plan(plan))
    return Decision(state, new)


def is_quiet(state: ShardsState) -> bool:
    """Return whether a job has nothing to assign, so that ticks and heartbeats have no effect."""
    return state.world is None and not state.leases.leases


def _apply_to_leases(state: ShardsState, event: Event, seq: int) -> ShardsState:
    leases = lease_state.apply_event(state.leases, event)
    if leases is state.leases:
        return state
    if isinstance(event, LeaseGranted):  # A grant always creates a new object.
        state = dataclasses.replace(state, granted_seq=max(seq, state.granted_seq))
    return dataclasses.replace(state, leases=leases)


def _next_plan(
    state: ShardsState, now: float, *, is_tick: bool
) -> tuple[ShardsPlanned | None, ShardsState]:
    """Return a new assignment of micro-batches, if one is needed, and the updated state.

    Each generation starts with version 1 of its plan. A new version follows if the eligible workers
    change, or if a periodic check of their speeds justifies a rebalancing.
    """
    world = state.running_world
    if world is None or state.sample_schedule is None:
        return None, state

    slots = state.sample_schedule.slots
    chosen = _select_eligible_workers(world, state.synced, state.leaving, state.min_nodes)
    plan = state.plan
    if plan is None or plan.generation != world.generation:
        ranges = _split(state, slots, chosen.workers)
        return _make_plan(state, 1, ranges, f"generation {world.generation}", chosen), state

    planned = tuple(share.worker for share in plan.ranges)
    if chosen.workers != planned and not chosen.is_fallback:
        ranges = _split(state, slots, chosen.workers)
        reason = _describe_difference(planned, chosen.workers)
        return _make_plan(state, plan.version + 1, ranges, reason, chosen), state

    if is_tick and now - state.tracker.checked_at >= speed.CHECK_SECONDS:
        return _rebalance(state, plan, chosen, now)
    return None, state


def _rebalance(
    state: ShardsState, plan: ShardsPlanned, chosen: EligibleWorkers, now: float
) -> tuple[ShardsPlanned | None, ShardsState]:
    """Reassign micro-batches by measured speed, once several checks in a row predict a gain."""
    computing = {share.worker for share in plan.ranges if share.end > share.first}
    if not computing.issubset(state.slot_seconds):
        return None, dataclasses.replace(state, tracker=state.tracker.with_gain(0.0, now))

    expected = speed.expected_seconds(state.speeds, state.ring, state.slot_seconds)
    seconds = {share.worker: expected[share.worker] for share in plan.ranges}
    better = speed.assign_by_speed(plan.slots, seconds)
    tracker = state.tracker.with_gain(speed.predicted_gain(plan.ranges, better, seconds), now)
    if tracker.checks_with_gain < tracker.required_checks:
        return None, dataclasses.replace(state, tracker=tracker)

    reason = speed.describe(plan.ranges, better, seconds)
    speeds = speed.relative_speeds(state.speeds, state.ring, state.slot_seconds)
    state = dataclasses.replace(state, tracker=tracker.after_rebalance())
    return _make_plan(state, plan.version + 1, better, reason, chosen, speeds=speeds), state


def _split(state: ShardsState, slots: int, workers: Sequence[str]) -> tuple[Range, ...]:
    """Divide a step's micro-batches evenly, or by known speeds if that is much faster."""
    even = split(slots, workers)
    if not state.speeds:
        return even

    expected = speed.expected_seconds(state.speeds, state.ring, {})
    seconds = {worker: expected[worker] for worker in workers}
    better = speed.assign_by_speed(slots, seconds)
    if speed.predicted_gain(even, better, seconds) > speed.MIN_GAIN:
        return better
    return even


def _make_plan(
    state: ShardsState,
    version: int,
    ranges: tuple[Range, ...],
    cause: str,
    chosen: EligibleWorkers,
    *,
    speeds: Mapping[str, float] | None = None,
) -> ShardsPlanned:
    assert state.world is not None
    slots = ranges[-1].end
    notes = [_describe_size(ranges)]
    if not speeds and ranges != split(slots, [share.worker for share in ranges]):
        notes.append("weighted by known speeds")
    if chosen.is_fallback:
        notes.append("no active worker is eligible")
    return ShardsPlanned(
        generation=state.world.generation,
        version=version,
        slots=slots,
        ranges=ranges,
        reason="; ".join([cause, *notes, *chosen.notes]),
        speeds=dict(speeds or {}),
    )


def _describe_size(ranges: Sequence[Range]) -> str:
    size = f"{format_count(len(ranges), 'worker')}, {ranges[-1].end} slots"
    idle = sum(share.first == share.end for share in ranges)
    if idle == 0:
        return size
    if idle == 1:
        return f"1 worker has no slots: {size}; it is a spare"
    return f"{idle} workers have no slots: {size}; they are spares"


def _describe_difference(planned: tuple[str, ...], chosen: tuple[str, ...]) -> str:
    before = set(planned)
    after = set(chosen)
    if before == after:
        return "the ring order changed"

    added = [worker for worker in chosen if worker not in before]
    removed = [worker for worker in planned if worker not in after]
    clauses = []
    if added:
        clauses.append(f"{', '.join(added)} caught up")
    if removed:
        clauses.append(f"no more slots for {', '.join(removed)}")
    return "; ".join(clauses)


def _plan_event(state: ShardsState, plan: ShardsPlanned) -> Publication:
    digest = xxhash.xxh3_64_hexdigest(
        repr([(share.worker, share.first, share.end) for share in plan.ranges]).encode()
    )
    message_id = f"plan/{state.job}/{plan.generation}/{plan.version}/{digest}"
    # Only the first plan is part of the membership change's trace. A rebalancing may follow hours
    # later.
    trace = state.world_trace if plan.version == 1 else ""
    return Publication(plan, message_id, expect_last=state.plan_seq, trace=trace)


def _describe_plan(plan: ShardsPlanned) -> str:
    ranges = ", ".join(
        f"{share.worker} {share.first}..{share.end - 1}"
        for share in plan.ranges
        if share.end > share.first
    )
    return f"plan {plan.generation}.{plan.version}: {ranges} ({plan.reason})"


# --------------------------------------------------------------------------------- Eligible workers


@dataclasses.dataclass(frozen=True, slots=True)
class EligibleWorkers:
    """The workers that may be assigned micro-batches."""

    workers: tuple[str, ...]  # In ring order. Empty only if there are no members.
    is_fallback: bool = False  # Whether no worker qualified, so that a fallback group was chosen.
    notes: tuple[str, ...] = ()  # Explanations of why the other members get no slots.


def _select_eligible_workers(
    world: WorldChanged, synced: frozenset[Key], leaving: frozenset[Key], min_nodes: int = 1
) -> EligibleWorkers:
    """Choose the workers for micro-batches: active workers that are synced and not leaving.

    The exception is a departure that leaves fewer than `min_nodes` nodes, so that the job will
    pause. The leaving workers must then continue until a checkpoint is saved. They keep their
    micro-batches, because only workers with micro-batches take part in the decision to save.

    If no worker qualifies, the fallbacks are synced spares, then leaving workers, then syncing
    workers.
    """

    def departing(member: Member) -> bool:
        return key_of(member) in leaving or member.worker in world.leaving

    holders = [member for member in world.members if key_of(member) in synced]
    staying = [member for member in holders if not departing(member)]
    would_lose_quorum = bool(staying) and len({member.node for member in staying}) < min_nodes
    available = holders if would_lose_quorum else staying
    active = [member for member in available if member.role == "active"]

    best_group = active or available or holders or list(world.members)
    workers = tuple(member.worker for member in best_group)

    chosen = frozenset(workers)
    excluded = [member for member in world.members if member.worker not in chosen]
    gone = frozenset(key_of(member) for member in excluded if departing(member))
    return EligibleWorkers(
        workers, is_fallback=not active, notes=_describe_excluded(excluded, synced, gone)
    )


def _describe_excluded(
    excluded: Sequence[Member], synced: frozenset[Key], departing: frozenset[Key]
) -> tuple[str, ...]:
    by_status: dict[str, list[str]] = {"syncing": [], "leaving": [], "spare": []}
    for member in excluded:
        if key_of(member) not in synced:
            by_status["syncing"].append(member.worker)
        elif key_of(member) in departing:
            by_status["leaving"].append(member.worker)
        elif member.role == "spare":
            by_status["spare"].append(member.worker)

    notes = []
    for status, names in by_status.items():
        if names:
            verb = "is" if len(names) == 1 else "are"
            notes.append(f"{', '.join(names)} {verb} {status}")
    return tuple(notes)
