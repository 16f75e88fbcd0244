"""Predicts the step time for each number of workers, and chooses the number that meets a job's scaling goal."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Mapping, Sequence

from reknit.config.scaling_goal import Goal
from reknit.events import Event, JobScaled, NodesAsked, WorkerHeartbeat
from reknit.status.status import Status

# -------------------------------------------------------------------------------------------------- The step time model
# A step has a fixed number of slots, so it is only faster where the busiest worker has fewer of them: 8 slots take as
# long on 5 workers as on 4. What a step takes beyond its slots (the ring, the optimizer) is measured for each number of
# workers that the run had, and taken from the nearest of them for the others. It is forgotten after some hours: a
# network that is busy by day is not at night.


INERTIA = 0.9  # share of what was known that a new measurement leaves
FORGOTTEN = 6 * 3600.0  # seconds after which a measurement says nothing any more


@dataclasses.dataclass(frozen=True, slots=True)
class StepTimeModel:
    """What was measured in one run."""

    slots: int = 0  # of a step
    slot_seconds: float = 0.0  # that a worker computes one; 0: nothing was measured yet
    # workers -> seconds of a step beyond its slots, and when that was measured last (monotonic seconds).
    rests: Mapping[int, tuple[float, float]] = dataclasses.field(default_factory=dict)

    def measured(self, pulses: Sequence[WorkerHeartbeat], slots: int, now: float) -> StepTimeModel:
        """Take in what the workers of a steady ring tell."""
        active = [p for p in pulses if p.slots > 0 and p.compute_seconds > 0 and p.step_seconds > 0]
        if not active or slots <= 0:
            return self
        usual = statistics.median(p.compute_seconds for p in active)
        own = self.slot_seconds or usual
        own = INERTIA * own + (1 - INERTIA) * usual
        workers = len(active)
        beyond = max(0.0, statistics.median(p.step_seconds for p in active) - most_slots(slots, workers) * usual)
        rests = {n: (seconds, at) for n, (seconds, at) in self.rests.items() if now - at < FORGOTTEN}
        known, _ = rests.get(workers, (beyond, now))
        return StepTimeModel(slots, own, rests | {workers: (INERTIA * known + (1 - INERTIA) * beyond, now)})

    def step_seconds(self, workers: int) -> float:
        """Return the seconds of a step."""
        nearest = min(self.rests, key=lambda n: (abs(n - workers), n), default=0)
        return most_slots(self.slots, workers) * self.slot_seconds + self.rests.get(nearest, (0.0, 0.0))[0]

    def efficiency(self, workers: int) -> float:
        """Return the share of their time in which so many workers do what one alone would do."""
        return self.step_seconds(1) / (workers * self.step_seconds(workers))

    def useful(self, least: int, most: int) -> list[int]:
        """Return the numbers of workers in these bounds of which none could be left out without a slower step."""
        return [
            n
            for n in range(least, min(most, self.slots) + 1)
            if n == least or most_slots(self.slots, n) < most_slots(self.slots, n - 1)
        ]


def most_slots(slots: int, workers: int) -> int:
    """Return how many slots the busiest worker has."""
    return -(-slots // workers)


# ------------------------------------------------------------------------------------------- The scaling state of a run


MANUAL_OVERRIDE_SECONDS = 600.0  # seconds for which the number that a person asked for stands


@dataclasses.dataclass(frozen=True, slots=True)
class ScalingState:
    """Of one run."""

    speed: StepTimeModel = dataclasses.field(default_factory=StepTimeModel)
    by_hand: float = float("-inf")  # when a person scaled the job last, by the broker's clock
    wanted: int = 0  # workers that the job was scaled to by itself; 0: a person did it last, or nobody
    asked: NodesAsked | None = None  # how many nodes were asked for last
    asked_at: float = 0.0
    asked_seq: int = 0  # stream sequence of that, what the next one is compared with

    def see(self, event: Event, before: Status, after: Status, at: float, seq: int) -> ScalingState:
        """Take in one event of the log, with the status before and after it; `at`: when, by the broker's clock."""
        if after.run != before.run:
            return ScalingState(asked_seq=self.asked_seq)
        match event:
            case JobScaled(alert=alert):
                return dataclasses.replace(
                    self, wanted=event.workers if alert else 0, by_hand=self.by_hand if alert else at
                )
            case NodesAsked():
                return dataclasses.replace(self, asked=event, asked_at=at, asked_seq=max(seq, self.asked_seq))
        return self

    def measured(self, pulses: Sequence[WorkerHeartbeat], slots: int, now: float) -> ScalingState:
        """Take in what the workers of a steady ring tell."""
        speed = self.speed.measured(pulses, slots, now)
        return self if speed is self.speed else dataclasses.replace(self, speed=speed)


# --------------------------------------------------------------------------------------- Choosing the number of workers
# A number that will do is kept: another one must be better by more than what measurements vary.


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


def choose(goal: Goal, speed: StepTimeModel, bounds: Bounds, left: int, now: float) -> Choice | None:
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


def _efficient(share: float, speed: StepTimeModel, useful: list[int], present: int) -> Choice | None:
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


def _in_time(seconds: float, speed: StepTimeModel, useful: list[int], present: int, left: int) -> Choice | None:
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


def _cheapest(speed: StepTimeModel, useful: list[int], present: int, a_node: int) -> Choice | None:
    """As many as make a step cost the least time of whole nodes; of equals the fastest."""
    cost = {n: -(-n // a_node) * speed.step_seconds(n) for n in {*useful, present}}
    n = min(useful, key=lambda n: (cost[n], -n))
    if n == present or cost[n] > CHEAPER * cost[present]:
        return None
    share = cost[n] / cost[present]
    return Choice(n, f"with {n} workers a step takes {share:.0%} of the nodes' time that it takes with {present}")


def _hours(seconds: float) -> str:
    return f"{seconds / 3600:.1f} h" if seconds >= 5400 else f"{seconds / 60:.0f} min"
