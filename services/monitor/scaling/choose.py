"""Which number of workers reaches a goal.

A number that will do is kept: another one must be better by more than what measurements vary.
"""

from __future__ import annotations

import dataclasses

from reknit.config.scaling_goal import Goal
from reknit.services.monitor.signs.step_time_by_workers import Speed

SLACK = 0.05  # efficiency by which the present number may miss the goal; half of it must another one exceed it by
RESERVE = 1.1  # times what a run should still need that must fit before its deadline
PLENTY = 1.3  # the same before workers are given up
CHEAPER = 0.95  # share of the present cost that another number must be below


@dataclasses.dataclass(frozen=True, slots=True)
class Bounds:
    """Between what numbers to choose."""

    now: int  # workers at present
    least: int
    most: int  # that there is room for
    a_node: int = 1  # workers that a node has room for


@dataclasses.dataclass(frozen=True, slots=True)
class Choice:
    """A number of workers, and why."""

    workers: int
    reason: str


def choose(goal: Goal, speed: Speed, bounds: Bounds, left: int, now: float) -> Choice | None:
    """Return the number of workers that the job should have; None: it cannot be told, or the present one will do.

    Args:
        goal: what counts.
        speed: as measured.
        bounds: see there.
        left: steps to the end of the run, 0 if that is not known.
        now: seconds since the epoch.
    """
    most = max(bounds.most, bounds.least)
    useful = speed.useful(bounds.least, most)
    if speed.slot_seconds <= 0 or not useful:
        return None
    # who has too many or too few is judged as if it had the nearest number that there may be
    present = min(max(bounds.now, bounds.least), most)
    match goal.kind:
        case "efficiency":
            found = _efficient(goal.value, speed, useful, present)
        case "deadline":
            found = _in_time(goal.value - now, speed, useful, present, left)
        case _:
            found = _cheapest(speed, useful, present, bounds.a_node)
    if found is None and present != bounds.now:
        found = Choice(present, f"there is room for {bounds.least} to {most} workers, and {bounds.now} are there")
    return found if found is not None and found.workers != bounds.now else None


def _efficient(share: float, speed: Speed, useful: list[int], present: int) -> Choice | None:
    """As many as work at this share of what each would do alone."""
    more = [n for n in useful if n > present and speed.efficiency(n) >= share + SLACK / 2]
    if more:
        n = max(more)
        faster = speed.step_seconds(present) / speed.step_seconds(n)
        return Choice(n, f"{n} workers would be {faster:.1f} times as fast, at {speed.efficiency(n):.0%} efficiency")
    if speed.efficiency(present) >= share - SLACK:
        return None
    n = max((n for n in useful if speed.efficiency(n) >= share), default=useful[0])
    slower = speed.step_seconds(n) / speed.step_seconds(present)
    own, other = speed.efficiency(present), speed.efficiency(n)
    said = f"{present} workers have {own:.0%} efficiency; {n} would have {other:.0%}"
    return Choice(n, said + (f" and take {slower:.1f} times as long" if slower > 1.05 else " and be as fast"))


def _in_time(seconds: float, speed: Speed, useful: list[int], present: int, left: int) -> Choice | None:
    """As few as come to the end of the run before `seconds` are over."""
    if left <= 0:
        return None
    needs = {n: left * speed.step_seconds(n) for n in {*useful, present}}
    late = needs[present] * RESERVE > seconds
    reserve = RESERVE if late else PLENTY
    enough = [n for n in useful if needs[n] * reserve <= seconds]
    n = min(enough, default=0) if enough else min(useful, key=lambda n: (needs[n], n)) if late else present
    if (late and needs[n] >= needs[present]) or (not late and n > present):
        return None
    there = f"{present} workers need {_hours(needs[present])} more, and there are {_hours(max(seconds, 0.0))}"
    return Choice(n, f"{there}; {n} would need {_hours(needs[n])}")


def _cheapest(speed: Speed, useful: list[int], present: int, a_node: int) -> Choice | None:
    """As many as make a step cost the least time of whole nodes; of equals the fastest."""
    cost = {n: -(-n // a_node) * speed.step_seconds(n) for n in {*useful, present}}
    n = min(useful, key=lambda n: (cost[n], -n))
    if n == present or cost[n] > CHEAPER * cost[present]:
        return None
    share = cost[n] / cost[present]
    return Choice(n, f"with {n} workers a step takes {share:.0%} of the nodes' time that it takes with {present}")


def _hours(seconds: float) -> str:
    return f"{seconds / 3600:.1f} h" if seconds >= 5400 else f"{seconds / 60:.0f} min"
