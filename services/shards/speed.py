"""Estimates how fast each worker computes a micro-batch, and decides when to rebalance the micro-batches."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Mapping, Sequence

from reknit.events import Member, Range, WorkerHeartbeat
from reknit.job.sampling.micro_batch_assignment import shares, split

# ------------------------------------------------------------------------------------------------------ Prior estimates
# Prior estimates balance a job on heterogeneous machines from its first step, and give a
# replacement worker the right share immediately. They come from node labels and from earlier plans
# in the event log, and the latest value wins. Speeds are relative: a typical worker has speed 1.


Speeds = Mapping[tuple[str, ...], float]  # Relative speed by (node,) or (node, worker).


def with_node_label(speeds: Speeds, node: str, speed: float) -> Speeds:
    """Return the worker speed estimates after applying a node's `speed` label, which overrides earlier estimates."""
    return {key: known for key, known in speeds.items() if key[0] != node} | {(node,): speed}


def with_measurements(
    speeds: Speeds, members: Sequence[Member], found: Mapping[str, float]
) -> Speeds:
    """Return the worker speed estimates updated with measured speeds.

    The median speed on each node becomes the estimate for new workers on that node.
    """
    if not found:  # Most plans contain no measurements.
        return speeds
    known = dict(speeds)
    nodes = dict[str, list[float]]()
    for member in members:
        if (speed := found.get(member.worker)) is not None:
            known[member.node, member.worker] = speed
            nodes.setdefault(member.node, []).append(speed)
    return known | {(node,): statistics.median(each) for node, each in nodes.items()}


def _known_speed(speeds: Speeds, member: Member) -> float:
    """Return a worker's estimated speed relative to a typical worker, which has speed 1."""
    return speeds.get((member.node, member.worker), speeds.get((member.node,), 1.0))


def expected_seconds(
    speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]
) -> dict[str, float]:
    """Return each worker's seconds per micro-batch: the measured value, or an estimate from its relative speed."""
    baseline = _baseline_seconds(speeds, members, seconds)
    return {m.worker: seconds.get(m.worker) or baseline / _known_speed(speeds, m) for m in members}


def relative_speeds(
    speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]
) -> dict[str, float]:
    """Convert each worker's measured seconds per micro-batch to a relative speed, where a typical worker has 1."""
    baseline = _baseline_seconds(speeds, members, seconds)
    return {worker: float(f"{baseline / elapsed:.3g}") for worker, elapsed in seconds.items()}


def _baseline_seconds(
    speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]
) -> float:
    """Return the seconds per micro-batch of a worker with relative speed 1, or 1.0 if nothing has been measured."""
    found = [seconds[m.worker] * _known_speed(speeds, m) for m in members if m.worker in seconds]
    return statistics.median_low(found) if found else 1.0


# --------------------------------------------------------------------------------------------------------- Measurements
# The service measures each worker's compute time per slot, because the all-reduce makes all step
# times equal. A new split must save more than 10% in several consecutive checks. Each change raises
# the number of required checks, which prevents oscillation when a worker speeds up after getting
# less work.


# Weight of one heartbeat in the moving average. At 4 Hz, the average covers about one second.
SMOOTHING = 0.2
CHECK_SECONDS = 5.0
MIN_GAIN = 0.10  # Minimum fraction of the predicted step time that a new split must save.
MIN_SAVING = 0.001  # Minimum saving in seconds. Smaller differences are measurement noise.
MIN_CHECKS = 3
MAX_CHECKS = 24
# A worker that is this many times slower than the others' median is named as a straggler.
STRAGGLER_FACTOR = 1.5


@dataclasses.dataclass(frozen=True, slots=True)
class SpeedTracker:
    """Tracks the measured speed of each worker, and how consistently rebalancing would speed up training.

    The data comes from heartbeats, so it is lost when the service restarts.
    """

    seconds: Mapping[tuple[str, int], float] = dataclasses.field(
        default_factory=dict
    )  # Smoothed compute seconds per slot, by worker and incarnation.
    promising: int = 0  # Number of consecutive checks that predicted a sufficient gain.
    required_checks: int = MIN_CHECKS  # Number of such checks that the next rebalancing requires.
    checked_at: float = float("-inf")  # Time of the latest check, in monotonic seconds.

    def observe(self, heartbeat: WorkerHeartbeat) -> SpeedTracker:
        """Update the moving average of a worker's compute time per micro-batch from its heartbeat, if it has one."""
        if heartbeat.slots < 1 or heartbeat.compute_seconds <= 0:
            return self
        key = (heartbeat.worker, heartbeat.incarnation)
        before = self.seconds.get(key, heartbeat.compute_seconds)
        mean = before + SMOOTHING * (heartbeat.compute_seconds - before)
        return dataclasses.replace(self, seconds={**self.seconds, key: mean})

    def retain_workers(self, keys: frozenset[tuple[str, int]]) -> SpeedTracker:
        """Discard the speed measurements of workers that are not in `keys`, and restart the wait before rebalancing."""
        kept = {key: value for key, value in self.seconds.items() if key in keys}
        return dataclasses.replace(self, seconds=kept, promising=0)

    def check(self, gain: float, now: float) -> SpeedTracker:
        """Record the fraction of the step time that rebalancing the micro-batches is currently predicted to save."""
        promising = self.promising + 1 if gain > MIN_GAIN else 0
        decayed = self.required_checks - 1 if promising == 0 else self.required_checks
        return dataclasses.replace(
            self, promising=promising, required_checks=max(MIN_CHECKS, decayed), checked_at=now
        )

    def changed(self) -> SpeedTracker:
        """Record that micro-batches were rebalanced, and double the wait before the next rebalancing."""
        return dataclasses.replace(
            self, promising=0, required_checks=min(MAX_CHECKS, 2 * self.required_checks)
        )


def assign_by_speed(slots: int, seconds: Mapping[str, float]) -> tuple[Range, ...]:
    """Return the assignment of micro-batches to workers that minimizes the step time.

    `seconds` holds each worker's compute time per micro-batch, in ring order.
    """
    return split(slots, list(seconds), shares(slots, list(seconds.values())))


def predict_compute_time(ranges: Sequence[Range], seconds: Mapping[str, float]) -> float:
    """Return the predicted compute time of a step, in seconds, for an assignment of micro-batches to workers."""
    return max((r.end - r.first) * seconds[r.worker] for r in ranges)


def predicted_gain(
    current: Sequence[Range], proposed: Sequence[Range], seconds: Mapping[str, float]
) -> float:
    """Return the fraction of a step's compute time that a new micro-batch assignment saves; 0 if it is negligible."""
    before = predict_compute_time(current, seconds)
    after = predict_compute_time(proposed, seconds)
    return (before - after) / before if before - after >= MIN_SAVING else 0.0


def describe(
    current: Sequence[Range], proposed: Sequence[Range], seconds: Mapping[str, float]
) -> str:
    """Explain why micro-batches are reassigned, naming the straggler (if any) and the predicted time saving."""
    before = predict_compute_time(current, seconds)
    after = predict_compute_time(proposed, seconds)
    saving = f"compute time per step drops from {before * 1e3:.0f} to {after * 1e3:.0f} ms"
    slowest = max(seconds, key=lambda w: (seconds[w], w))
    others = [s for w, s in seconds.items() if w != slowest]
    baseline = statistics.median(others) if others else 0.0
    if not others or seconds[slowest] < STRAGGLER_FACTOR * baseline:
        return f"rebalanced by measured speed: {saving}"
    had = _count(current, slowest)
    gets = _count(proposed, slowest)
    return (
        f"{slowest} takes {seconds[slowest] * 1e3:.0f} ms per slot and the others "
        f"{baseline * 1e3:.0f} ms, so it gets {gets} of {proposed[-1].end} slots instead of "
        f"{had}; {saving}"
    )


def _count(ranges: Sequence[Range], worker: str) -> int:
    return sum(r.end - r.first for r in ranges if r.worker == worker)
