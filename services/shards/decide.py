"""The shards service's reducer, which assigns slots to workers and grants leases.

Nothing is remembered of a publication but that it was asked for: the plan that counts is the one that comes back from
the log. So a service that was killed between deciding and publishing decides again at its next input, and of two
services one wins by compare-and-set on the plan log.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import xxhash

from reknit.events import (
    Event,
    LeaseGranted,
    Member,
    NodeHeartbeat,
    Range,
    ShardsPlanned,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.leases import state
from reknit.runtime.formatting import counted
from reknit.sampling.micro_batch_assignment import split
from reknit.service_runner.reducer_types import Decision, Publication, ReducerInput, Tick, not_on_the_way

from . import speed
from .leases import share_out
from .speed import by_speed, describe, expected_seconds, gain_of, relative_speeds
from .state import Key, View, hear, key_of, see


def decide(view: View, told: ReducerInput) -> Decision[View]:
    """Take in one input; while the log is replayed nothing is asked for."""
    event = told.event
    if isinstance(event, WorkerHeartbeat):
        return Decision(hear(view, event) if told.live else view)
    if isinstance(event, NodeHeartbeat):
        return Decision(view)
    if isinstance(event, Event):
        view = see(view, event, told.seq, told.trace)
        leases = state.see(view.leases, event)
        if leases is not view.leases:
            granted = told.seq if isinstance(event, LeaseGranted) else 0  # always another object then
            view = dataclasses.replace(view, leases=leases, granted_seq=max(granted, view.granted_seq))
    if not told.live or (view.over and not view.leases.leases):
        return Decision(view)
    plan, view = (None, view) if view.over else _wanted(view, told.now if isinstance(event, Tick) else None)
    outs = [_out(view, plan)] if plan else []
    outs += share_out(view.leases, view.job, view.granted_seq)
    new, asked = not_on_the_way(outs, view.asked, told.now)
    reason = _reason(plan) if plan and any(out.event is plan for out in new) else ""
    return Decision(dataclasses.replace(view, asked=asked), new, reason)


def _wanted(view: View, tick: float | None) -> tuple[ShardsPlanned | None, View]:
    """Return the plan that should be on the log and is not; `tick`: the time, if speed may be looked at now."""
    world, course = view.world, view.course
    if world is None or world.status != "running" or course is None or not world.members:
        return None, view
    chosen = _eligible_in(world, view.current, view.leaving, view.least)
    present = view.plan if view.plan is not None and view.plan.generation == world.generation else None
    if present is None:
        ranges = _split(view, course.slots, chosen.workers)
        return _plan(view, 1, ranges, f"generation {world.generation}", chosen), view
    planned = tuple(r.worker for r in present.ranges)
    if chosen.workers != planned and not chosen.forced:
        ranges = _split(view, course.slots, chosen.workers)
        return _plan(view, present.version + 1, ranges, _difference(planned, chosen.workers), chosen), view
    if tick is None or tick - view.pace.checked_at < speed.CHECK_SECONDS:
        return None, view
    return _faster(view, present, chosen, tick)


def _faster(view: View, present: ShardsPlanned, chosen: Eligible, now: float) -> tuple[ShardsPlanned | None, View]:
    """Look at the measured speed; after enough checks that promise enough, return a plan that follows it."""
    assert view.world is not None
    if not {r.worker for r in present.ranges if r.end > r.first} <= view.seconds.keys():
        return None, dataclasses.replace(view, pace=view.pace.check(0.0, now))
    members = view.world.members
    expected = expected_seconds(view.speeds, members, view.seconds)
    seconds = {r.worker: expected[r.worker] for r in present.ranges}
    better = by_speed(present.slots, seconds)
    speed = view.pace.check(gain_of(present.ranges, better, seconds), now)
    if speed.promising < speed.patience:
        return None, dataclasses.replace(view, pace=speed)
    reason = describe(present.ranges, better, seconds)
    speeds = relative_speeds(view.speeds, members, view.seconds)
    view = dataclasses.replace(view, pace=speed.changed())
    return _plan(view, present.version + 1, better, reason, chosen, speeds=speeds), view


def _split(view: View, slots: int, workers: Sequence[str]) -> tuple[Range, ...]:
    """Split evenly, or by the speeds that are known if that is worth it."""
    even = split(slots, workers)
    if not view.speeds or view.world is None:
        return even
    expected = speed.expected_seconds(view.speeds, view.world.members, {})
    seconds = {worker: expected[worker] for worker in workers}
    better = speed.by_speed(slots, seconds)
    return better if speed.gain_of(even, better, seconds) > speed.LEAST_GAIN else even


def _plan(
    view: View,
    version: int,
    ranges: tuple[Range, ...],
    why: str,
    chosen: Eligible,
    *,
    speeds: Mapping[str, float] | None = None,
) -> ShardsPlanned:
    assert view.world is not None
    idle = sum(r.first == r.end for r in ranges)
    slots = ranges[-1].end
    notes = [f"{counted(len(ranges), 'worker')}, {slots} slots"]
    if idle:
        none = f"{counted(idle, 'worker')} {'has' if idle == 1 else 'have'} no slots"
        notes = [f"{none}: {notes[0]}; {'it is a spare' if idle == 1 else 'they are spares'}"]
    if not speeds and ranges != split(slots, [r.worker for r in ranges]):
        notes.append("by the speeds that are known")
    if chosen.forced:
        notes.append("nobody else can take the slots")
    return ShardsPlanned(
        generation=view.world.generation,
        version=version,
        slots=slots,
        ranges=ranges,
        reason="; ".join([why, *notes, *chosen.notes]),
        speeds=dict(speeds or {}),
    )


def _difference(planned: tuple[str, ...], chosen: tuple[str, ...]) -> str:
    before, after = set(planned), set(chosen)
    come = [w for w in chosen if w not in before]
    gone = [w for w in planned if w not in after]
    parts = [f"{', '.join(come)} caught up"] * bool(come) + [f"no more slots for {', '.join(gone)}"] * bool(gone)
    return "; ".join(parts) or "another order"


def _out(view: View, plan: ShardsPlanned) -> Publication:
    digest = xxhash.xxh3_64_hexdigest(repr([(r.worker, r.first, r.end) for r in plan.ranges]).encode())
    id_ = f"plan/{view.job}/{plan.generation}/{plan.version}/{digest}"
    # only the first plan belongs to the change of the world; one by speed may come hours later
    trace = view.world_trace if plan.version == 1 else ""
    return Publication(plan, id_, expect_last=view.plan_seq, trace=trace)


def _reason(plan: ShardsPlanned) -> str:
    ranges = ", ".join(f"{r.worker} {r.first}..{r.end - 1}" for r in plan.ranges if r.end > r.first)
    return f"plan {plan.generation}.{plan.version}: {ranges} ({plan.reason})"


# ----------------------------------------------------------------------------------------------------- Eligible workers


@dataclasses.dataclass(frozen=True, slots=True)
class Eligible:
    """The outcome."""

    workers: tuple[str, ...]  # who may hold slots, in ring order; empty only for a world without members
    forced: bool = False  # True if nobody qualified and the best there is was taken
    notes: tuple[str, ...] = ()  # why others have no slots, in words


def _eligible_in(world: WorldChanged, current: frozenset[Key], leaving: frozenset[Key], least: int = 1) -> Eligible:
    """Choose the members that may hold slots: active, current, not leaving.

    Where fewer than `least` nodes stay, those that leave keep their slots: they go on until a checkpoint is on disk,
    and who has no slots has no say in the ring about that.

    A plan is never empty: if nobody qualifies, spares that hold state are taken, then those that leave (they compute
    until they are out), then learners.
    """

    def going(member: Member) -> bool:
        return key_of(member) in leaving or member.worker in world.leaving

    holders = [m for m in world.members if key_of(m) in current]
    staying = [m for m in holders if not going(m)]
    if staying and len({m.node for m in staying}) < least:
        staying = holders
    active = [m for m in staying if m.role == "active"]
    choice = next((group for group in (active, staying, holders, list(world.members)) if group), [])
    workers = tuple(m.worker for m in choice)
    chosen = frozenset(workers)
    left_out = [m for m in world.members if m.worker not in chosen]
    gone = frozenset(key_of(m) for m in left_out if going(m))
    return Eligible(workers, forced=not active, notes=_notes(left_out, current, gone))


def _notes(left_out: Sequence[Member], current: frozenset[Key], going: frozenset[Key]) -> tuple[str, ...]:
    reasons = {
        "learning": [m.worker for m in left_out if key_of(m) not in current],
        "leaving": [m.worker for m in left_out if key_of(m) in going & current],
        "spare": [m.worker for m in left_out if m.role == "spare" and key_of(m) in current - going],
    }
    return tuple(
        f"{', '.join(names)} {'is' if len(names) == 1 else 'are'} {what}" for what, names in reasons.items() if names
    )
