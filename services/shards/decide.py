"""The shards service's decision logic, which assigns micro-batches and work items to workers.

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
from .speed import assign_by_speed, describe, expected_seconds, predicted_gain, relative_speeds
from .state import Key, ShardsState, apply_event, apply_heartbeat, key_of


def decide(state: ShardsState, input_: ReducerInput) -> Decision[ShardsState]:
    """Update a job's work assignment state with one event, heartbeat or timer tick, and return the events to publish.

    Nothing is published while the event log is being replayed at startup.
    """
    event = input_.event
    if isinstance(event, WorkerHeartbeat):
        return Decision(apply_heartbeat(state, event) if input_.live else state)
    if isinstance(event, NodeHeartbeat | ServerHeartbeat):
        return Decision(state)
    if isinstance(event, Event):
        state = apply_event(state, event, input_.seq, input_.trace)
        leases = lease_state.apply_event(state.leases, event)
        if leases is not state.leases:
            # A grant always creates a new object.
            granted = input_.seq if isinstance(event, LeaseGranted) else 0
            state = dataclasses.replace(
                state, leases=leases, granted_seq=max(granted, state.granted_seq)
            )
    if not input_.live or (state.over and not state.leases.leases):
        return Decision(state)
    plan, state = (
        (None, state)
        if state.over
        else _next_plan(state, input_.now if isinstance(event, Tick) else None)
    )
    publications = [_plan_event(state, plan)] if plan else []
    publications += grant_leases(state.leases, state.job, state.granted_seq)
    new, requested = not_yet_requested(publications, state.requested_at, input_.now)
    reason = _reason(plan) if plan and any(out.event is plan for out in new) else ""
    return Decision(dataclasses.replace(state, requested_at=requested), new, reason)


def is_quiet(state: ShardsState) -> bool:
    """Return whether a job has nothing to assign, so that ticks and heartbeats have no effect, as in restart mode."""
    return state.world is None and not state.leases.leases


def _next_plan(state: ShardsState, tick: float | None) -> tuple[ShardsPlanned | None, ShardsState]:
    """Return a new assignment of micro-batches to workers, if one is needed, and the service's updated state.

    `tick` is the current time if a timer triggered the call, and ``None`` otherwise.
    """
    world = state.world
    sample_schedule = state.sample_schedule
    if world is None or world.status != "running" or sample_schedule is None or not world.members:
        return None, state
    chosen = _select_eligible_workers(world, state.current, state.leaving, state.min_nodes)
    present = (
        state.plan if state.plan is not None and state.plan.generation == world.generation else None
    )
    if present is None:
        ranges = _split(state, sample_schedule.slots, chosen.workers)
        return _plan(state, 1, ranges, f"generation {world.generation}", chosen), state
    planned = tuple(r.worker for r in present.ranges)
    if chosen.workers != planned and not chosen.forced:
        ranges = _split(state, sample_schedule.slots, chosen.workers)
        return _plan(
            state, present.version + 1, ranges, _difference(planned, chosen.workers), chosen
        ), state
    if tick is None or tick - state.tracker.checked_at < speed.CHECK_SECONDS:
        return None, state
    return _rebalance(state, present, chosen, tick)


def _rebalance(
    state: ShardsState, present: ShardsPlanned, chosen: EligibleWorkers, now: float
) -> tuple[ShardsPlanned | None, ShardsState]:
    """Reassign micro-batches according to the measured worker speeds, once several checks in a row predict a gain."""
    assert state.world is not None
    if not {r.worker for r in present.ranges if r.end > r.first} <= state.seconds.keys():
        return None, dataclasses.replace(state, tracker=state.tracker.check(0.0, now))
    members = state.world.members
    expected = expected_seconds(state.speeds, members, state.seconds)
    seconds = {r.worker: expected[r.worker] for r in present.ranges}
    better = assign_by_speed(present.slots, seconds)
    speed = state.tracker.check(predicted_gain(present.ranges, better, seconds), now)
    if speed.promising < speed.required_checks:
        return None, dataclasses.replace(state, tracker=speed)
    reason = describe(present.ranges, better, seconds)
    speeds = relative_speeds(state.speeds, members, state.seconds)
    state = dataclasses.replace(state, tracker=speed.changed())
    return _plan(state, present.version + 1, better, reason, chosen, speeds=speeds), state


def _split(state: ShardsState, slots: int, workers: Sequence[str]) -> tuple[Range, ...]:
    """Divide a step's micro-batches among workers evenly, or by their known speeds if that is much faster."""
    even = split(slots, workers)
    if not state.speeds or state.world is None:
        return even
    expected = speed.expected_seconds(state.speeds, state.world.members, {})
    seconds = {worker: expected[worker] for worker in workers}
    better = speed.assign_by_speed(slots, seconds)
    return better if speed.predicted_gain(even, better, seconds) > speed.MIN_GAIN else even


def _plan(
    state: ShardsState,
    version: int,
    ranges: tuple[Range, ...],
    why: str,
    chosen: EligibleWorkers,
    *,
    speeds: Mapping[str, float] | None = None,
) -> ShardsPlanned:
    assert state.world is not None
    idle = sum(r.first == r.end for r in ranges)
    slots = ranges[-1].end
    notes = [f"{format_count(len(ranges), 'worker')}, {slots} slots"]
    if idle:
        none = f"{format_count(idle, 'worker')} {'has' if idle == 1 else 'have'} no slots"
        notes = [f"{none}: {notes[0]}; {'it is a spare' if idle == 1 else 'they are spares'}"]
    if not speeds and ranges != split(slots, [r.worker for r in ranges]):
        notes.append("weighted by known speeds")
    if chosen.forced:
        notes.append("no active worker is eligible")
    return ShardsPlanned(
        generation=state.world.generation,
        version=version,
        slots=slots,
        ranges=ranges,
        reason="; ".join([why, *notes, *chosen.notes]),
        speeds=dict(speeds or {}),
    )


def _difference(planned: tuple[str, ...], chosen: tuple[str, ...]) -> str:
    before = set(planned)
    after = set(chosen)
    added = [w for w in chosen if w not in before]
    gone = [w for w in planned if w not in after]
    parts = [f"{', '.join(added)} caught up"] * bool(added) + [
        f"no more slots for {', '.join(gone)}"
    ] * bool(gone)
    return "; ".join(parts) or "the ring order changed"


def _plan_event(state: ShardsState, plan: ShardsPlanned) -> Publication:
    digest = xxhash.xxh3_64_hexdigest(
        repr([(r.worker, r.first, r.end) for r in plan.ranges]).encode()
    )
    id_ = f"plan/{state.job}/{plan.generation}/{plan.version}/{digest}"
    # Only the first plan is part of the membership change's trace. A rebalancing may follow hours
    # later.
    trace = state.world_trace if plan.version == 1 else ""
    return Publication(plan, id_, expect_last=state.plan_seq, trace=trace)


def _reason(plan: ShardsPlanned) -> str:
    ranges = ", ".join(f"{r.worker} {r.first}..{r.end - 1}" for r in plan.ranges if r.end > r.first)
    return f"plan {plan.generation}.{plan.version}: {ranges} ({plan.reason})"


# ----------------------------------------------------------------------------------------------------- Eligible workers


@dataclasses.dataclass(frozen=True, slots=True)
class EligibleWorkers:
    """The workers that may be assigned micro-batches."""

    workers: tuple[str, ...]  # In ring order. Empty only if there are no members.
    forced: bool = False  # Whether no worker qualified, so that a fallback group was chosen.
    notes: tuple[str, ...] = ()  # Explanations of why the other members get no slots.


def _select_eligible_workers(
    world: WorldChanged, current: frozenset[Key], leaving: frozenset[Key], min_nodes: int = 1
) -> EligibleWorkers:
    """Choose the workers that may be assigned micro-batches: active ones that are synced and not leaving.

    If too few nodes would remain, leaving workers keep their micro-batches. They must continue
    until a checkpoint is saved, and only workers with micro-batches take part in that decision.

    If no worker qualifies, the fallbacks are synced spares, then leaving workers, then syncing
    workers.
    """

    def departing(member: Member) -> bool:
        return key_of(member) in leaving or member.worker in world.leaving

    holders = [m for m in world.members if key_of(m) in current]
    staying = [m for m in holders if not departing(m)]
    if staying and len({m.node for m in staying}) < min_nodes:
        staying = holders
    active = [m for m in staying if m.role == "active"]
    choice = next((group for group in (active, staying, holders, list(world.members)) if group), [])
    workers = tuple(m.worker for m in choice)
    chosen = frozenset(workers)
    excluded = [m for m in world.members if m.worker not in chosen]
    gone = frozenset(key_of(m) for m in excluded if departing(m))
    return EligibleWorkers(workers, forced=not active, notes=_notes(excluded, current, gone))


def _notes(
    excluded: Sequence[Member], current: frozenset[Key], departing: frozenset[Key]
) -> tuple[str, ...]:
    reasons = {
        "syncing": [m.worker for m in excluded if key_of(m) not in current],
        "leaving": [m.worker for m in excluded if key_of(m) in departing & current],
        "spare": [
            m.worker for m in excluded if m.role == "spare" and key_of(m) in current - departing
        ],
    }
    return tuple(
        f"{', '.join(names)} {'is' if len(names) == 1 else 'are'} {what}"
        for what, names in reasons.items()
        if names
    )
