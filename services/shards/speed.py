"""Estimates how fast each worker computes a slot, and decides when a new assignment of slots is worthwhile."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Mapping, Sequence

from reknit.events import Member, Range, WorkerHeartbeat
from reknit.sampling.micro_batch_assignment import shares, split

# ------------------------------------------------------------------------------------------------------ Prior estimates
# By it a job on unequal machines is split well from its first step on, and a worker that takes another one's place has
# its share at once. All of it is on the log: the newest word counts, and what is measured corrects it. A
# speed is a number beside the others', 1: as most.


Speeds = Mapping[tuple[str, ...], float]  # (node,) or (node, worker) -> speed


def with_node_label(speeds: Speeds, node: str, speed: float) -> Speeds:
    """Take in what a node says of itself: it counts for all its workers."""
    return {key: known for key, known in speeds.items() if key[0] != node} | {(node,): speed}


def with_measurements(speeds: Speeds, members: Sequence[Member], found: Mapping[str, float]) -> Speeds:
    """Take in what a plan tells of its workers; one that its node has not had yet is taken to be like the others."""
    if not found:  # as in most plans
        return speeds
    known, nodes = dict(speeds), dict[str, list[float]]()
    for member in members:
        if (speed := found.get(member.worker)) is not None:
            known[member.node, member.worker] = speed
            nodes.setdefault(member.node, []).append(speed)
    return known | {(node,): statistics.median(each) for node, each in nodes.items()}


def _known_speed(speeds: Speeds, member: Member) -> float:
    """Return how fast a worker is known to be."""
    return speeds.get((member.node, member.worker), speeds.get((member.node,), 1.0))


def expected_seconds(speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]) -> dict[str, float]:
    """Return how long each member computes a slot: the measured `seconds`, or what its speed makes of the others'."""
    usual = _usual(speeds, members, seconds)
    return {m.worker: seconds.get(m.worker) or usual / _known_speed(speeds, m) for m in members}


def relative_speeds(speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]) -> dict[str, float]:
    """Return the speeds of measured workers, in terms of those that are known."""
    usual = _usual(speeds, members, seconds)
    return {worker: float(f"{usual / took:.3g}") for worker, took in seconds.items()}


def _usual(speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]) -> float:
    """Seconds that a worker of speed 1 computes a slot; 1 if nobody was measured, as only proportions count then."""
    found = [seconds[m.worker] * _known_speed(speeds, m) for m in members if m.worker in seconds]
    return statistics.median_low(found) if found else 1.0


# --------------------------------------------------------------------------------------------------------- Measurements
# Measured is a worker's own compute time a slot, never the step time: the ring makes all step times equal. A new split
# must promise more than 10 % in several checks in a row; each change makes the next one wait longer, so a worker that
# grows faster because it was given less does not make the plan swing.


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

    seconds: Mapping[tuple[str, int], float] = dataclasses.field(
        default_factory=dict
    )  # smoothed own compute seconds a slot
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

    def keep(self, keys: frozenset[tuple[str, int]]) -> Pace:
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
