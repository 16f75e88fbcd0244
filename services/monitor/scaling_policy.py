"""Predicts step times, and chooses the number of workers that meets a job's scaling goal."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import NamedTuple

from reknit.config.value_types import Goal
from reknit.events import WorkerHeartbeat

MEASUREMENT_TTL = 6 * 3600.0  # Measurements expire, because network load varies during the day.
SMOOTHING = 0.9  # Ring mode: the weight of the previous value in a moving average.
DECAY_SECONDS = 600.0  # Restart mode: the time constant of the moving average.
MIN_MEASURED_SECONDS = 10.0
MAX_EXTRAPOLATION = 2  # The factor by which a candidate may exceed the measured sizes.
# The number of workers changes only if the improvement exceeds this measurement noise.
EFFICIENCY_TOLERANCE = 0.05


@dataclass
class StepTimeModel:
    """The speed of a ring.

    More workers help only if the busiest one gets fewer slots: 8 slots take as long on 5 workers as
    on 4. The rest of a step is an overhead, for which the nearest measured worker count is used.
    """

    slots: int = 0
    slot_seconds: float = 0.0
    # For each worker count, the overhead and the time of its latest measurement.
    overheads: dict[int, tuple[float, float]] = field(default_factory=dict)

    def measure(self, heartbeats: Sequence[WorkerHeartbeat], slots: int, now: float) -> None:
        """Add the timings of the workers that compute micro-batches."""
        active = [heartbeat for heartbeat in heartbeats if heartbeat.step_seconds > 0]
        if not active or not slots:
            return
        workers = len(active)
        slot_seconds = median(heartbeat.compute_seconds for heartbeat in active)
        step_seconds = median(heartbeat.step_seconds for heartbeat in active)
        self.slots = slots
        self.slot_seconds = _smoothed(self.slot_seconds or slot_seconds, slot_seconds)

        for count, (_, at) in list(self.overheads.items()):
            if now - at >= MEASUREMENT_TTL:
                del self.overheads[count]
        overhead = max(0.0, step_seconds - self._most_slots(workers) * slot_seconds)
        previous, _ = self.overheads.get(workers, (overhead, now))
        self.overheads[workers] = _smoothed(previous, overhead), now

    def step_seconds(self, workers: int) -> float:
        """Predict the duration of a step."""
        nearest = min(self.overheads, key=lambda count: (abs(count - workers), count))
        overhead, _ = self.overheads[nearest]
        return self._most_slots(workers) * self.slot_seconds + overhead

    def efficiency(self, workers: int) -> float:
        """Predict the throughput per worker, relative to a single worker."""
        return self.step_seconds(1) / (workers * self.step_seconds(workers))

    def candidates(self, minimum: int, maximum: int) -> list[int]:
        """Return `minimum` and the counts whose last worker helps, or none before a measurement."""
        return [
            count
            for count in range(minimum, min(maximum, self.slots) + 1)
            if count == minimum or self._most_slots(count) < self._most_slots(count - 1)
        ]

    def _most_slots(self, workers: int) -> int:
        return math.ceil(self.slots / workers)


def _smoothed(previous: float, value: float) -> float:
    return SMOOTHING * previous + (1 - SMOOTHING) * value


class Throughput:
    """The speed of a run in restart mode at each world size.

    Step times are not comparable: an epoch of 100 steps with 2 ranks has 50 steps with 4 ranks. The
    ranks therefore report the *work* of a step, which is 1/100 and 1/50 in this example.
    """

    def __init__(self) -> None:
        # For each size, the recent work, its duration, and the time of the latest measurement.
        self._by_size: dict[int, tuple[float, float, float]] = {}
        self.start_attempt()

    def start_attempt(self) -> None:
        """Forget the progress of the previous attempt, but keep its measurements."""
        self._step: int | None = None
        self._step_at: float | None = None

    def measure(self, size: int, step: int, step_work: float, now: float) -> None:
        """Record the current step. Only whole steps count, so its first change starts the clock."""
        previous, self._step = self._step, step
        if previous is None or step == previous:
            return
        for measured_size, (_, _, at) in list(self._by_size.items()):
            if now - at >= MEASUREMENT_TTL:
                del self._by_size[measured_size]
        if self._step_at is not None and step > previous:
            work, seconds, at = self._by_size.get(size, (0.0, 0.0, now))
            weight = math.exp((at - now) / DECAY_SECONDS)
            work = weight * work + (step - previous) * step_work
            self._by_size[size] = work, weight * seconds + now - self._step_at, now
        self._step_at = now

    def step_times(self, step_work: float) -> dict[int, float]:
        """Return how long an amount of work takes at each measured size."""
        return {
            size: step_work * seconds / work
            for size, (work, seconds, _) in self._by_size.items()
            if seconds >= MIN_MEASURED_SECONDS
        }


@dataclass
class AmdahlModel:
    """Predicts that a step in restart mode takes ``fixed + divisible / size`` seconds."""

    step_times: Mapping[int, float]  # At least one measurement.
    sizes: Sequence[int]  # At least one usable size, in ascending order.
    waiting: float  # The fraction of their time that the ranks spend in collectives.

    def step_seconds(self, size: int) -> float:
        """Fit the two nearest sizes: 6 s with 2 ranks and 4 s with 4 predict 3 s with 8."""
        # The time depends on ratios of sizes, so 4 and 16 are equally near to 8.
        nearest, *others = sorted(self.step_times, key=lambda other: abs(math.log(other / size)))
        seconds = self.step_times[nearest]
        if others:
            divisible = (seconds - self.step_times[others[0]]) / (1 / nearest - 1 / others[0])
            # Noisy measurements could otherwise make one of the two parts negative.
            fixed = min(max(seconds - divisible / nearest, 0.0), seconds)
        else:
            # One measurement cannot separate the two parts. The fixed part is between 0 and the
            # time in collectives, which may overlap with computation. Choose the bound that
            # predicts the shorter time, so that the job tries a second size and measures it.
            fixed = self.waiting * seconds if size < nearest else 0.0
        return fixed + (seconds - fixed) * nearest / size

    def efficiency(self, size: int) -> float:
        """Predict the throughput per rank, relative to the smallest usable size."""
        smallest = self.sizes[0]
        return smallest * self.step_seconds(smallest) / (size * self.step_seconds(size))

    def candidates(self, minimum: int, maximum: int) -> list[int]:
        """Return the usable sizes in a range that are not too large to predict."""
        allowed = [size for size in self.sizes if minimum <= size <= maximum]
        largest = max(self.step_times)
        # The next size is always a candidate, or a job with the sizes 1 and 4 could never grow.
        next_size = next((size for size in allowed if size > largest), 0)
        return [size for size in allowed if size <= max(next_size, MAX_EXTRAPOLATION * largest)]


class Choice(NamedTuple):
    """A recommended number of workers, with an explanation for the user."""

    workers: int
    reason: str


def choose(
    goal: Goal, speed: StepTimeModel | AmdahlModel, workers: int, minimum: int, maximum: int
) -> Choice | None:
    """Recommend a count other than `workers`, if one is better.

    For a goal of 80% efficiency:

    1. Grow to the largest count that reaches 82.5%.
    2. Otherwise, keep the current count if it reaches 75%.
    3. Otherwise, choose the largest count that reaches 80%, or the smallest one if none does.
    """
    maximum = max(maximum, minimum)
    candidates = speed.candidates(minimum, maximum)
    if not candidates:
        return None

    def largest_with(efficiency: float) -> int:
        return max((n for n in candidates if speed.efficiency(n) >= efficiency), default=0)

    current = min(max(workers, minimum), maximum)
    count = largest_with(goal.efficiency + EFFICIENCY_TOLERANCE / 2)
    if count > current:
        faster = speed.step_seconds(current) / speed.step_seconds(count)
        reason = (
            f"{count} workers would be {faster:.1f} times as fast, at "
            f"{speed.efficiency(count):.0%} efficiency"
        )
    elif speed.efficiency(current) >= goal.efficiency - EFFICIENCY_TOLERANCE:
        count = current
        reason = f"the job has {workers} workers, but the allowed range is {minimum} to {maximum}"
    else:
        count = largest_with(goal.efficiency) or candidates[0]
        slower = speed.step_seconds(count) / speed.step_seconds(current)
        effect = "at the same speed"
        if slower > 1.05:
            effect = f"and take {slower:.1f} times as long"
        elif slower < 0.95:
            effect = f"and be {1 / slower:.1f} times as fast"
        reason = (
            f"{current} workers have {speed.efficiency(current):.0%} efficiency; {count} would "
            f"have {speed.efficiency(count):.0%} {effect}"
        )
    return None if count == workers else Choice(count, reason)
