"""Decides when a job needs a new assignment of micro-batches, and computes it.

Each step has a fixed number of micro-batches, whose indices are called *slots*. A *plan* assigns a
contiguous range of slots to each worker. With 8 slots, two equal workers get 0..3 and 4..7. If the
second worker turns out to take three times as long, a new plan assigns 0..5 and 6..7.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reknit._utils.formatting import format_count
from reknit.events import Range, ShardsPlanned
from reknit.job.sampling.micro_batch_assignment import split

from . import speed
from .eligibility import EligibleWorkers, select_eligible_workers
from .state import ShardsState


def next_plan(
    state: ShardsState, now: float, *, is_tick: bool
) -> tuple[ShardsPlanned | None, speed.SpeedTracker]:
    """Return a new assignment of micro-batches, if one is needed, and the updated tracker.

    Each generation starts with version 1 of its plan. A new version follows if the eligible workers
    change, or if a periodic check of their speeds justifies a rebalancing.
    """
    world = state.running_world
    if world is None or state.sample_schedule is None:
        return None, state.tracker

    slots = state.sample_schedule.slots
    chosen = select_eligible_workers(world, state.synced, state.leaving)
    plan = state.plan
    if plan is None or plan.generation != world.generation:
        ranges = _initial_ranges(state, slots, chosen.workers)
        reason = f"generation {world.generation}"
        return _make_plan(world.generation, 1, ranges, reason, chosen), state.tracker

    planned = tuple(share.worker for share in plan.ranges)
    # If no active worker is eligible, `chosen` is a fallback that only a first plan needs.
    if chosen.workers != planned and not chosen.is_fallback:
        ranges = _initial_ranges(state, slots, chosen.workers)
        reason = _describe_difference(planned, chosen.workers)
        return _make_plan(plan.generation, plan.version + 1, ranges, reason, chosen), state.tracker

    if is_tick and now - state.tracker.checked_at >= speed.CHECK_SECONDS:
        return _rebalance(state, plan, chosen, now)
    return None, state.tracker


def _rebalance(
    state: ShardsState, plan: ShardsPlanned, chosen: EligibleWorkers, now: float
) -> tuple[ShardsPlanned | None, speed.SpeedTracker]:
    """Reassign micro-batches by measured speed, once several checks in a row predict a gain."""
    computing = {share.worker for share in plan.ranges if share.end > share.first}
    if not computing.issubset(state.slot_seconds):
        # A worker has no measurement yet, so the count of consecutive gains restarts.
        return None, state.tracker.with_gain(0.0, now)

    expected = speed.expected_seconds(state.speeds, state.ring, state.slot_seconds)
    seconds = {share.worker: expected[share.worker] for share in plan.ranges}
    better = speed.assign_by_speed(plan.slots, seconds)
    tracker = state.tracker.with_gain(speed.predicted_gain(plan.ranges, better, seconds), now)
    if tracker.checks_with_gain < tracker.required_checks:
        return None, tracker

    reason = speed.describe(plan.ranges, better, seconds)
    speeds = speed.relative_speeds(state.speeds, state.ring, state.slot_seconds)
    rebalanced = _make_plan(
        plan.generation, plan.version + 1, better, reason, chosen, speeds=speeds
    )
    return rebalanced, tracker.after_rebalance()


def _initial_ranges(state: ShardsState, slots: int, workers: Sequence[str]) -> tuple[Range, ...]:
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
    generation: int,
    version: int,
    ranges: tuple[Range, ...],
    cause: str,
    chosen: EligibleWorkers,
    *,
    speeds: Mapping[str, float] | None = None,
) -> ShardsPlanned:
    slots = ranges[-1].end
    notes = [_describe_size(ranges)]
    if not speeds and ranges != split(slots, [share.worker for share in ranges]):
        notes.append("weighted by known speeds")
    if chosen.is_fallback:
        notes.append("no active worker is eligible")
    return ShardsPlanned(
        generation=generation,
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
