"""How fast each worker computes a slot, and when another split is worth it.

Measured is a worker's own compute time a slot, never the step time: the ring makes all step times equal. A new split
must promise more than 10 % in several checks in a row; each change makes the next one wait longer, so a worker that
grows faster because it was given less does not make the plan swing.
"""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Mapping, Sequence

from reknit.events import Range, WorkerHeartbeat
from reknit.sampling.micro_batch_assignment import shares, split

from .state_holders import Key

SMOOTHING = 0.2  # weight of one heartbeat (4 a second) in the moving mean: it forgets in about a second
CHECK_SECONDS = 5.0
LEAST_GAIN = 0.10  # part of the predicted step time that a new split must save
LEAST_SECONDS = 0.001  # and the least saving in seconds: below it the measured times are noise
PATIENCE = 3
MOST_PATIENCE = 24
STRAGGLES = 1.5  # A worker this many times slower than the median of the others is named


@dataclasses.dataclass(frozen=True, slots=True)
class Pace:
    """What is known of the workers' speed; made by heartbeats, so empty after a replay."""

    seconds: Mapping[Key, float] = dataclasses.field(default_factory=dict)  # smoothed own compute seconds a slot
    promising: int = 0  # checks in a row that promised enough
    patience: int = PATIENCE  # how many of them are needed now
    checked_at: float = float("-inf")  # monotonic seconds of the last check

    def observe(self, pulse: WorkerHeartbeat) -> Pace:
        """Take in one heartbeat; one without slots or without a finished slot says nothing."""
        if pulse.slots < 1 or pulse.compute_seconds <= 0:
            return self
        key = (pulse.worker, pulse.incarnation)
        before = self.seconds.get(key, pulse.compute_seconds)
        mean = before + SMOOTHING * (pulse.compute_seconds - before)
        return dataclasses.replace(self, seconds={**self.seconds, key: mean})

    def keep(self, keys: frozenset[Key]) -> Pace:
        """Forget all others and begin to count checks anew (another world)."""
        kept = {key: value for key, value in self.seconds.items() if key in keys}
        return dataclasses.replace(self, seconds=kept, promising=0)

    def check(self, gain: float, now: float) -> Pace:
        """Note what a check promised (part of the step time)."""
        promising = self.promising + 1 if gain > LEAST_GAIN else 0
        calm = self.patience - 1 if promising == 0 else self.patience
        return dataclasses.replace(self, promising=promising, patience=max(PATIENCE, calm), checked_at=now)

    def changed(self) -> Pace:
        """Note that the plan was changed for speed: the next change needs twice the patience."""
        return dataclasses.replace(self, promising=0, patience=min(MOST_PATIENCE, 2 * self.patience))


def by_speed(slots: int, seconds: Mapping[str, float]) -> tuple[Range, ...]:
    """Split so that a step is done soonest, by the `seconds` that each worker, in ring order, computes a slot."""
    return split(slots, list(seconds), shares(slots, list(seconds.values())))


def predicted(ranges: Sequence[Range], seconds: Mapping[str, float]) -> float:
    """Return the compute seconds of a step under these ranges."""
    return max((r.end - r.first) * seconds[r.worker] for r in ranges)


def gain_of(now: Sequence[Range], then: Sequence[Range], seconds: Mapping[str, float]) -> float:
    """Return which part of a step's compute time another split saves; 0 if it is only noise."""
    before, after = predicted(now, seconds), predicted(then, seconds)
    return (before - after) / before if before - after >= LEAST_SECONDS else 0.0


def describe(now: Sequence[Range], then: Sequence[Range], seconds: Mapping[str, float]) -> str:
    """Say in words why the split changes: the slowest worker against the others, and what is won."""
    before, after = predicted(now, seconds), predicted(then, seconds)
    won = f"a step's compute time goes from {before * 1e3:.0f} to {after * 1e3:.0f} ms"
    slowest = max(seconds, key=lambda w: (seconds[w], w))
    others = [s for w, s in seconds.items() if w != slowest]
    usual = statistics.median(others) if others else 0.0
    if not others or seconds[slowest] < STRAGGLES * usual:
        return f"the workers' measured speed: {won}"
    had, gets = _count(now, slowest), _count(then, slowest)
    return (
        f"{slowest} computes a slot in {seconds[slowest] * 1e3:.0f} ms, the others in {usual * 1e3:.0f} ms: "
        f"{gets} of {then[-1].end} slots instead of {had}; {won}"
    )


def _count(ranges: Sequence[Range], worker: str) -> int:
    return sum(r.end - r.first for r in ranges if r.worker == worker)
