"""Estimates how fast each worker computes, and decides when to rebalance the micro-batches."""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Mapping, Sequence

from reknit.events import Member, Range, WorkerHeartbeat
from reknit.job.sampling.micro_batch_assignment import shares, split

# ---------------------------------------------------------------------------------- Prior estimates
# Prior estimates balance a job on heterogeneous machines from its first step, and give a
# replacement worker the right share immediately. They come from node labels and from earlier plans
# in the event log, and the latest value wins. Speeds are relative: a typical worker has speed 1.


Speeds = Mapping[tuple[str, ...], float]  # Relative speed by (node,) or (node, worker).


def with_node_label(speeds: Speeds, node: str, speed: float) -> Speeds:
    """Return the speed estimates after a node's `speed` label has replaced those of the node."""
    of_other_nodes = {key: estimate for key, estimate in speeds.items() if key[0] != node}
    return of_other_nodes | {(node,): speed}


def with_measurements(
    speeds: Speeds, members: Sequence[Member], measured: Mapping[str, float]
) -> Speeds:
    """Return the worker speed estimates updated with measured speeds.

    The median speed on each node becomes the estimate for new workers on that node.
    """
    if not measured:  # Most plans contain no measurements.
        return speeds

    updated = dict(speeds)
    by_node: dict[str, list[float]] = {}
    for member in members:
        if (speed := measured.get(member.worker)) is not None:
            updated[member.node, member.worker] = speed
            by_node.setdefault(member.node, []).append(speed)
    for node, node_speeds in by_node.items():
        updated[(node,)] = statistics.median(node_speeds)
    return updated


def _known_speed(speeds: Speeds, member: Member) -> float:
    """Return a worker's estimated speed relative to a typical worker, which has speed 1."""
    node_speed = speeds.get((member.node,), 1.0)
    return speeds.get((member.node, member.worker), node_speed)


def expected_seconds(
    speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]
) -> dict[str, float]:
    """Return each worker's seconds per micro-batch, as measured or else as estimated."""
    baseline = _baseline_seconds(speeds, members, seconds)
    expected = {}
    for member in members:
        if member.worker in seconds:
            expected[member.worker] = seconds[member.worker]
        else:
            expected[member.worker] = baseline / _known_speed(speeds, member)
    return expected


def relative_speeds(
    speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]
) -> dict[str, float]:
    """Convert measured seconds per micro-batch to relative speeds with three significant digits."""
    baseline = _baseline_seconds(speeds, members, seconds)
    return {worker: float(f"{baseline / elapsed:.3g}") for worker, elapsed in seconds.items()}


def _baseline_seconds(
    speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]
) -> float:
    """Return a typical worker's seconds per micro-batch, or 1.0 if nothing has been measured."""
    measured = [member for member in members if member.worker in seconds]
    if not measured:
        return 1.0
    return statistics.median_low(
        seconds[member.worker] * _known_speed(speeds, member) for member in measured
    )


# ------------------------------------------------------------------------------------- Measurements
# The service measures each worker's compute time per slot, because the all-reduce makes all step
# times equal. A new split must save more than 10% in several consecutive checks. Each change raises
# the number of required checks, which prevents oscillation when a worker speeds up after getting
# less work. Each check without a sufficient gain lowers that number by one.


# Weight of one heartbeat in the moving average. At 4 Hz, the average covers about one second.
SMOOTHING = 0.2
# Seconds between two checks of whether a rebalancing would save time.
CHECK_SECONDS = 5.0
# Minimum fraction of the predicted step time that a new split must save.
MIN_GAIN = 0.10
# Minimum saving in seconds. Smaller differences are measurement noise.
MIN_SAVING = 0.001
# The lower bound of `SpeedTracker.required_checks`.
MIN_CHECKS = 3
# The upper bound of `SpeedTracker.required_checks`.
MAX_CHECKS = 24
# A worker that is this many times slower than the others' median is named as a straggler.
STRAGGLER_FACTOR = 1.5


@dataclasses.dataclass(frozen=True, slots=True)
class SpeedTracker:
    """Tracks each worker's measured speed, and how consistently rebalancing would save time.

    The data comes from heartbeats, so it is lost when the service restarts.

    Attributes:
        seconds: Smoothed compute seconds per slot, by worker and incarnation.
        checks_with_gain: Number of consecutive checks that predicted a sufficient gain.
        required_checks: Number of such checks that the next rebalancing requires.
        checked_at: Time of the latest check, in monotonic seconds.
    """

    seconds: Mapping[tuple[str, int], float] = dataclasses.field(default_factory=dict)
    checks_with_gain: int = 0
    required_checks: int = MIN_CHECKS
    checked_at: float = float("-inf")

    def observe(self, heartbeat: WorkerHeartbeat) -> SpeedTracker:
        """Update the moving average of a worker's compute time per micro-batch."""
        if heartbeat.slots < 1 or heartbeat.compute_seconds <= 0:
            return self
        key = (heartbeat.worker, heartbeat.incarnation)
        before = self.seconds.get(key, heartbeat.compute_seconds)
        mean = before + SMOOTHING * (heartbeat.compute_seconds - before)
        return dataclasses.replace(self, seconds={**self.seconds, key: mean})

    def retain_workers(self, keys: frozenset[tuple[str, int]]) -> SpeedTracker:
        """Keep only the measurements of these workers, and restart the wait before rebalancing."""
        kept = {key: value for key, value in self.seconds.items() if key in keys}
        return dataclasses.replace(self, seconds=kept, checks_with_gain=0)

    def with_gain(self, gain: float, now: float) -> SpeedTracker:
        """Record the fraction of the step time that rebalancing is now predicted to save."""
        if gain > MIN_GAIN:
            return dataclasses.replace(
                self, checks_with_gain=self.checks_with_gain + 1, checked_at=now
            )
        required = max(MIN_CHECKS, self.required_checks - 1)
        return dataclasses.replace(
            self, checks_with_gain=0, required_checks=required, checked_at=now
        )

    def after_rebalance(self) -> SpeedTracker:
        """Record a rebalancing, and double the wait before the next one."""
        return dataclasses.replace(
            self, checks_with_gain=0, required_checks=min(MAX_CHECKS, 2 * self.required_checks)
        )


def assign_by_speed(slots: int, seconds: Mapping[str, float]) -> tuple[Range, ...]:
    """Return the assignment of micro-batches to workers that minimizes the step time.

    `seconds` holds each worker's compute time per micro-batch, in ring order.
    """
    return split(slots, list(seconds), shares(slots, list(seconds.values())))


def predict_compute_time(ranges: Sequence[Range], seconds: Mapping[str, float]) -> float:
    """Return the predicted compute seconds of a step for an assignment of micro-batches."""
    return max((share.end - share.first) * seconds[share.worker] for share in ranges)


def predicted_gain(
    current: Sequence[Range], proposed: Sequence[Range], seconds: Mapping[str, float]
) -> float:
    """Return the fraction of the compute time that a new assignment saves; 0 if negligible."""
    before = predict_compute_time(current, seconds)
    saving = before - predict_compute_time(proposed, seconds)
    if saving < MIN_SAVING:
        return 0.0
    return saving / before


def describe(
    current: Sequence[Range], proposed: Sequence[Range], seconds: Mapping[str, float]
) -> str:
    """Explain why micro-batches are reassigned, with any straggler and the predicted saving."""
    before = predict_compute_time(current, seconds)
    after = predict_compute_time(proposed, seconds)
    saving = f"compute time per step drops from {before * 1e3:.0f} to {after * 1e3:.0f} ms"

    slowest = max(seconds, key=lambda worker: (seconds[worker], worker))
    peer_seconds = [elapsed for worker, elapsed in seconds.items() if worker != slowest]
    baseline = statistics.median(peer_seconds) if peer_seconds else math.inf
    if seconds[slowest] < STRAGGLER_FACTOR * baseline:
        return f"rebalanced by measured speed: {saving}"

    old_slots = _count_slots(current, slowest)
    new_slots = _count_slots(proposed, slowest)
    return (
        f"{slowest} takes {seconds[slowest] * 1e3:.0f} ms per slot and the others "
        f"{baseline * 1e3:.0f} ms, so it gets {new_slots} of {proposed[-1].end} slots instead of "
        f"{old_slots}; {saving}"
    )


def _count_slots(ranges: Sequence[Range], worker: str) -> int:
    return sum(share.end - share.first for share in ranges if share.worker == worker)
