"""Predicts the speed of a job in restart mode from its throughput at earlier world sizes.

Step times at different world sizes are not comparable. For example, an epoch that has 100 steps
with 2 ranks has 50 steps with 4 ranks, so each step does twice the work. The ranks therefore report
the work of one step (`step_work`, here 1/100 and 1/50), and `Throughput` measures the time
per unit of work.

`ThroughputModel` predicts other sizes with Amdahl's law: the same work takes
``fixed + divisible / size`` seconds.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence

from reknit.events import MilestoneReached

# Seconds after which a measurement expires, because network load varies during the day.
MEASUREMENT_TTL = 6 * 3600.0
# The shortest measurement that counts.
MIN_SECONDS = 10.0
# The time constant of the moving average.
_DECAY_SECONDS = 600.0
# The factor by which a candidate may exceed the measured sizes.
_MAX_EXTRAPOLATION = 2


@dataclasses.dataclass(frozen=True, slots=True)
class Measurement:
    """The work that a job has recently completed at one world size, and the time that this took."""

    work: float
    seconds: float
    at: float  # On the monotonic clock.


@dataclasses.dataclass(frozen=True, slots=True)
class Throughput:
    """The measurements of a run.

    Attributes:
        by_size: The measurement at each world size.
        first_step: The `first_step` milestone of the latest attempt that has completed a step.
        step: The latest step that was observed in that attempt.
        step_at: When the step changed to that value.
    """

    by_size: Mapping[int, Measurement] = dataclasses.field(default_factory=dict)
    first_step: MilestoneReached | None = None
    step: int | None = None
    step_at: float | None = None

    def step_work(self, generation: int) -> float | None:
        """Return the work of one step of an attempt, or None before its first step."""
        if self.first_step is None or self.first_step.generation != generation:
            return None
        return self.first_step.step_work

    def observed(self, size: int, step: int, step_work: float, now: float) -> Throughput:
        """Record the current step.

        Only whole steps are measured, so that a long step is not cut short.

        The first call sees a step that is already in progress, so the first change of the step only
        starts the clock. Each later change adds to the moving average of `size`.
        """
        if self.step is None:
            return dataclasses.replace(self, step=step)
        if step == self.step:
            return self
        by_size = {
            measured_size: measurement
            for measured_size, measurement in self.by_size.items()
            if now - measurement.at < MEASUREMENT_TTL
        }
        if self.step_at is not None and step > self.step:
            previous = by_size.get(size, Measurement(0.0, 0.0, now))
            weight = math.exp((previous.at - now) / _DECAY_SECONDS)
            work = weight * previous.work + (step - self.step) * step_work
            by_size[size] = Measurement(work, weight * previous.seconds + now - self.step_at, now)
        return Throughput(by_size, self.first_step, step, now)

    def step_times(self, step_work: float) -> dict[int, float]:
        """Return the seconds that an amount of work took at each measured size."""
        measured = self.by_size.items()
        return {
            size: step_work * measurement.seconds / measurement.work
            for size, measurement in measured
            if measurement.seconds >= MIN_SECONDS
        }


@dataclasses.dataclass(frozen=True, slots=True)
class ThroughputModel:
    """Predicts how long the work of one current step would take at each usable size."""

    step_times: Mapping[int, float]  # The measurements, of which there is at least one.
    sizes: Sequence[int]  # The usable sizes in ascending order, of which there is at least one.
    waiting: float  # The fraction of their time that the ranks spend in collectives.

    def step_seconds(self, size: int) -> float:
        """Return the predicted seconds with `size` ranks.

        The two nearest measured sizes determine the fixed part of Amdahl's law. The rest of the
        time scales inversely with the number of ranks.

        For example, 6 s with 2 ranks and 4 s with 4 ranks give a divisible part of 8 s and a fixed
        part of 2 s, so 8 ranks are predicted to take 3 s.
        """
        # The time depends on ratios of sizes, so 4 and 16 are equally near to 8.
        nearest, *others = sorted(self.step_times, key=lambda other: abs(math.log(other / size)))
        seconds = self.step_times[nearest]
        if others:
            second = others[0]
            divisible = (seconds - self.step_times[second]) / (1 / nearest - 1 / second)
            # Noisy measurements could otherwise make one of the two parts negative.
            fixed = min(max(seconds - divisible / nearest, 0.0), seconds)
        else:
            # One measurement cannot separate the two parts. The fixed part is between 0 and the
            # time in collectives, which may overlap with computation. Choose the bound that
            # predicts the shorter time, so that the job tries a second size and measures it.
            fixed = self.waiting * seconds if size < nearest else 0.0
        return fixed + (seconds - fixed) * nearest / size

    def efficiency(self, size: int) -> float:
        """Return the predicted throughput per rank, relative to the smallest usable size."""
        smallest = self.sizes[0]
        return smallest * self.step_seconds(smallest) / (size * self.step_seconds(size))

    def candidate_counts(self, minimum: int, maximum: int) -> list[int]:
        """Return the usable sizes from `minimum` to `maximum` that are not too large to predict."""
        allowed = [size for size in self.sizes if minimum <= size <= maximum]
        largest_measured = max(self.step_times)
        larger = [size for size in allowed if size > largest_measured]
        next_size = min(larger, default=largest_measured)
        # The next size is always a candidate, or a job with the sizes 1 and 4 could never grow.
        limit = max(next_size, _MAX_EXTRAPOLATION * largest_measured)
        return [size for size in allowed if size <= limit]
