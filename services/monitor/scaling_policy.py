"""Predicts step times, and chooses the number of workers that meets a job's scaling goal."""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Mapping, Sequence

from reknit.config.scaling_goal import Goal
from reknit.events import Event, JobScaled, MilestoneReached, NodesRequested, WorkerHeartbeat
from reknit.job.status.model import Status

from .throughput import MEASUREMENT_TTL, Throughput, ThroughputModel

# ------------------------------------------------------------------------------ The step time model
# A step has a fixed number of slots, so more workers help only if the busiest worker gets fewer
# slots: 8 slots take as long on 5 workers as on 4. The remaining overhead of a step (all-reduce and
# optimizer) is measured for each worker count that the run has had. Other counts use the nearest
# measurement. Measurements expire, because network load varies during the day.


SMOOTHING = 0.9  # Weight of the previous value in the exponential moving averages.


@dataclasses.dataclass(frozen=True, slots=True)
class StepTimeModel:
    """Predicts the step time for any number of workers from compute times and overheads.

    Attributes:
        slots: Slots per step.
        slot_seconds: Compute time per slot, or 0 before the first measurement.
        overheads: For each worker count, the overhead per step in seconds and the monotonic time of
            its latest measurement.
    """

    slots: int = 0
    slot_seconds: float = 0.0
    overheads: Mapping[int, tuple[float, float]] = dataclasses.field(default_factory=dict)

    def with_heartbeats(
        self, heartbeats: Sequence[WorkerHeartbeat], slots: int, now: float
    ) -> StepTimeModel:
        """Return the step time model updated with the timings in worker heartbeats.

        Call this only if no worker has joined or left recently. `now` is a monotonic time.
        """
        active = [
            heartbeat
            for heartbeat in heartbeats
            if heartbeat.slots > 0 and heartbeat.compute_seconds > 0 and heartbeat.step_seconds > 0
        ]
        if not active or slots <= 0:
            return self
        median_seconds = statistics.median(heartbeat.compute_seconds for heartbeat in active)
        slot_seconds = self.slot_seconds or median_seconds
        slot_seconds = SMOOTHING * slot_seconds + (1 - SMOOTHING) * median_seconds
        workers = len(active)
        step_seconds = statistics.median(heartbeat.step_seconds for heartbeat in active)
        compute_seconds = max_slots_per_worker(slots, workers) * median_seconds
        overhead = max(0.0, step_seconds - compute_seconds)

        overheads = {
            count: (seconds, at)
            for count, (seconds, at) in self.overheads.items()
            if now - at < MEASUREMENT_TTL
        }
        previous, _ = overheads.get(workers, (overhead, now))
        overheads[workers] = (SMOOTHING * previous + (1 - SMOOTHING) * overhead, now)
        return StepTimeModel(slots, slot_seconds, overheads)

    def step_seconds(self, workers: int) -> float:
        """Return the predicted duration of a step with `workers` workers, in seconds."""
        overhead = 0.0
        if self.overheads:
            nearest = min(self.overheads, key=lambda count: (abs(count - workers), count))
            overhead, _ = self.overheads[nearest]
        return max_slots_per_worker(self.slots, workers) * self.slot_seconds + overhead

    def efficiency(self, workers: int) -> float:
        """Return the predicted speedup over a single worker, divided by `workers`."""
        return self.step_seconds(1) / (workers * self.step_seconds(workers))

    def candidate_counts(self, minimum: int, maximum: int) -> list[int]:
        """Return the candidate worker counts for autoscaling, from `minimum` to `maximum`.

        The candidates are `minimum` and every count at which the busiest worker has fewer slots
        than at the preceding count. There are none before the first measurement.
        """
        if self.slot_seconds <= 0:
            return []
        counts = range(minimum, min(maximum, self.slots) + 1)
        return [count for count in counts if count == minimum or self._last_worker_helps(count)]

    def _last_worker_helps(self, workers: int) -> bool:
        without_last = max_slots_per_worker(self.slots, workers - 1)
        return max_slots_per_worker(self.slots, workers) < without_last


# The models of ring mode and of restart mode, which have the same methods for predictions.
SpeedModel = StepTimeModel | ThroughputModel


def max_slots_per_worker(slots: int, workers: int) -> int:
    """Return the number of micro-batches that the busiest worker computes per step."""
    return math.ceil(slots / workers)


# ----------------------------------------------------------------------- The scaling state of a run


# Seconds for which autoscaling is suspended after a user scales the job.
MANUAL_OVERRIDE_SECONDS = 600.0


@dataclasses.dataclass(frozen=True, slots=True)
class ScalingState:
    """The autoscaler's state for one run: its step time model and the latest scaling requests.

    Attributes:
        speed: The step time measurements in ring mode.
        throughput: Replaces `speed` in restart mode.
        manually_scaled_at: When a user last scaled the job, on the broker's clock.
        wanted: Worker count that the autoscaler last set, or 0 if there is none or a user has
            overridden it.
        request: The latest request for nodes.
        requested_at: The time of `request`, on the broker's clock.
        request_seq: Stream sequence of that request, for the next compare-and-set.
    """

    speed: StepTimeModel = dataclasses.field(default_factory=StepTimeModel)
    throughput: Throughput = dataclasses.field(default_factory=Throughput)
    manually_scaled_at: float = float("-inf")
    wanted: int = 0
    request: NodesRequested | None = None
    requested_at: float = 0.0
    request_seq: int = 0

    def apply(
        self, event: Event, before: Status, after: Status, at: float, seq: int
    ) -> ScalingState:
        """Return the state after one event, given the job status before and after it.

        `at` is the event's time on the broker's clock.
        """
        if after.run != before.run:
            return ScalingState(request_seq=self.request_seq)
        match event:
            case JobScaled():
                is_from_autoscaler = bool(event.alert)  # It scales through the remedy of an alert.
                if is_from_autoscaler:
                    return dataclasses.replace(self, wanted=event.workers)
                return dataclasses.replace(self, wanted=0, manually_scaled_at=at)
            case MilestoneReached(run=after.run, milestone="first_step"):
                # A new attempt keeps the measurements, but not the previous attempt's progress.
                throughput = Throughput(by_size=self.throughput.by_size, first_step=event)
                return dataclasses.replace(self, throughput=throughput)
            case NodesRequested():
                return dataclasses.replace(
                    self, request=event, requested_at=at, request_seq=max(seq, self.request_seq)
                )
        return self

    def with_heartbeats(
        self, heartbeats: Sequence[WorkerHeartbeat], slots: int, now: float
    ) -> ScalingState:
        """Return the state with step time estimates that include the given heartbeats."""
        speed = self.speed.with_heartbeats(heartbeats, slots, now)
        if speed is self.speed:
            return self
        return dataclasses.replace(self, speed=speed)


# ------------------------------------------------------------------- Choosing the number of workers
# The tolerance adds hysteresis: the worker count changes only if the improvement exceeds the
# measurement noise.


# Efficiency by which the current count may miss the goal. A larger count must beat it by half this.
EFFICIENCY_TOLERANCE = 0.05


@dataclasses.dataclass(frozen=True, slots=True)
class Bounds:
    """The current worker count of a job, and the range within which the autoscaler may choose."""

    current: int
    minimum: int
    maximum: int  # The number of workers that the available nodes can run.
    per_node: int = 1  # The number of workers that one node can run.


@dataclasses.dataclass(frozen=True, slots=True)
class Choice:
    """A recommended number of workers, with an explanation for the user."""

    workers: int
    reason: str


def choose(goal: Goal, speed: SpeedModel, bounds: Bounds) -> Choice | None:
    """Recommend a number of workers, or None if no change is needed or nothing is measured."""
    maximum = max(bounds.maximum, bounds.minimum)
    candidates = speed.candidate_counts(bounds.minimum, maximum)
    if not candidates:
        return None
    # A worker count outside the allowed range is evaluated as if it were at the nearest bound.
    current = min(max(bounds.current, bounds.minimum), maximum)
    choice = _choose_by_efficiency(goal.efficiency, speed, candidates, current)
    if choice is None and current != bounds.current:
        choice = Choice(
            current,
            f"the job has {bounds.current} workers, but the allowed range is {bounds.minimum} to "
            f"{maximum}",
        )
    if choice is None or choice.workers == bounds.current:
        return None
    return choice


def _choose_by_efficiency(
    target: float, speed: SpeedModel, candidates: list[int], current: int
) -> Choice | None:
    """Choose a worker count whose parallel efficiency is about `target` or better.

    With a target of 80% and an `EFFICIENCY_TOLERANCE` of 5%, the first of these rules applies:

    1. Grow to the largest count that reaches 82.5%.
    2. Keep the current count if it reaches 75%.
    3. Choose the largest count that reaches 80%, or the smallest candidate if none does.
    """
    larger = [
        count
        for count in candidates
        if count > current and speed.efficiency(count) >= target + EFFICIENCY_TOLERANCE / 2
    ]
    if larger:
        count = max(larger)
        faster = speed.step_seconds(current) / speed.step_seconds(count)
        reason = f"{count} workers would be {faster:.1f} times as fast"
        return Choice(count, f"{reason}, at {speed.efficiency(count):.0%} efficiency")
    if speed.efficiency(current) >= target - EFFICIENCY_TOLERANCE:
        return None
    efficient = [count for count in candidates if speed.efficiency(count) >= target]
    count = max(efficient, default=candidates[0])
    return Choice(count, _compare_efficiency(speed, current, count))


def _compare_efficiency(speed: SpeedModel, current: int, count: int) -> str:
    """Describe the effect of scaling to `count` workers. Speeds within 5% are called the same."""
    slower = speed.step_seconds(count) / speed.step_seconds(current)
    efficiency = speed.efficiency(current)
    other = speed.efficiency(count)
    summary = f"{current} workers have {efficiency:.0%} efficiency; {count} would have {other:.0%}"
    if slower > 1.05:
        return f"{summary} and take {slower:.1f} times as long"
    if slower < 0.95:
        return f"{summary} and be {1 / slower:.1f} times as fast"
    return f"{summary} at the same speed"
