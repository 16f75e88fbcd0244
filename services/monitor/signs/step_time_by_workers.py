"""How long a step takes with another number of workers.

A step has a fixed number of slots, so it is only faster where the busiest worker has fewer of them: 8 slots take as
long on 5 workers as on 4. What a step takes beyond its slots (the ring, the optimizer) is measured for each number of
workers that the run had, and taken from the nearest of them for the others. It is forgotten after some hours: a network
that is busy by day is not at night.
"""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Mapping, Sequence

from reknit.events import WorkerHeartbeat

INERTIA = 0.9  # share of what was known that a new measurement leaves
FORGOTTEN = 6 * 3600.0  # seconds after which a measurement says nothing any more


@dataclasses.dataclass(frozen=True, slots=True)
class Speed:
    """What was measured in one run."""

    slots: int = 0  # of a step
    slot_seconds: float = 0.0  # that a worker computes one; 0: nothing was measured yet
    # workers -> seconds of a step beyond its slots, and when that was measured last (monotonic seconds).
    rests: Mapping[int, tuple[float, float]] = dataclasses.field(default_factory=dict)

    def measured(self, pulses: Sequence[WorkerHeartbeat], slots: int, now: float) -> Speed:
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
        return Speed(slots, own, rests | {workers: (INERTIA * known + (1 - INERTIA) * beyond, now)})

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
