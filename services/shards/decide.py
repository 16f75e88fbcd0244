"""The reducer: one input and what is known so far give what is known now and what shall be published.

Nothing is remembered of a publication but that it was asked for: the plan that counts is the one that comes back from
the log. So a service that was killed between deciding and publishing decides again at its next input, and of two
services one wins by compare-and-set on the plan log.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import xxhash

from reknit.events import Event, LeaseGranted, NodeHeartbeat, Range, ShardsPlanned, WorkerHeartbeat
from reknit.leases import state
from reknit.runtime.formatting import counted
from reknit.sampling.micro_batch_assignment import split
from reknit.service_runner.reducer_types import Decision, Publication, ReducerInput, Tick, not_on_the_way

from . import node_speeds, pace
from .eligibility import Eligible, eligible_in
from .lease_shards import share_out
from .view import View, hear, see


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
    chosen = eligible_in(world, view.current, view.leaving, view.least)
    present = view.plan if view.plan is not None and view.plan.generation == world.generation else None
    if present is None:
        ranges = _split(view, course.slots, chosen.workers)
        return _plan(view, 1, ranges, f"generation {world.generation}", chosen), view
    planned = tuple(r.worker for r in present.ranges)
    if chosen.workers != planned and not chosen.forced:
        ranges = _split(view, course.slots, chosen.workers)
        return _plan(view, present.version + 1, ranges, _difference(planned, chosen.workers), chosen), view
    if tick is None or tick - view.pace.checked_at < pace.CHECK_SECONDS:
        return None, view
    return _faster(view, present, chosen, tick)


def _faster(view: View, present: ShardsPlanned, chosen: Eligible, now: float) -> tuple[ShardsPlanned | None, View]:
    """Look at the measured speed; after enough checks that promise enough, return a plan that follows it."""
    assert view.world is not None
    if not {r.worker for r in present.ranges if r.end > r.first} <= view.seconds.keys():
        return None, dataclasses.replace(view, pace=view.pace.check(0.0, now))
    members = view.world.members
    expected = node_speeds.expected(view.speeds, members, view.seconds)
    seconds = {r.worker: expected[r.worker] for r in present.ranges}
    better = pace.by_speed(present.slots, seconds)
    speed = view.pace.check(pace.gain_of(present.ranges, better, seconds), now)
    if speed.promising < speed.patience:
        return None, dataclasses.replace(view, pace=speed)
    reason = pace.describe(present.ranges, better, seconds)
    speeds = node_speeds.beside(view.speeds, members, view.seconds)
    view = dataclasses.replace(view, pace=speed.changed())
    return _plan(view, present.version + 1, better, reason, chosen, speeds=speeds), view


def _split(view: View, slots: int, workers: Sequence[str]) -> tuple[Range, ...]:
    """Split evenly, or by the speeds that are known if that is worth it."""
    even = split(slots, workers)
    if not view.speeds or view.world is None:
        return even
    expected = node_speeds.expected(view.speeds, view.world.members, {})
    seconds = {worker: expected[worker] for worker in workers}
    better = pace.by_speed(slots, seconds)
    return better if pace.gain_of(even, better, seconds) > pace.LEAST_GAIN else even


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
