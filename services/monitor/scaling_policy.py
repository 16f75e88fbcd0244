"""Predicts the step time for each number of workers, and chooses the number that meets a job's scaling goal."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Mapping, Sequence

from reknit.config.scaling_goal import Goal
from reknit.events import Event, JobScaled, MilestoneReached, NodesRequested, WorkerHeartbeat
from reknit.job.status.status import Status

from .throughput import MEASUREMENT_TTL, Throughput, ThroughputModel

# -------------------------------------------------------------------------------------------------- The step time model
# A step has a fixed number of slots, so more workers help only if the busiest worker gets fewer
# slots: 8 slots take as long on 5 workers as on 4. The remaining overhead of a step (all-reduce and
# optimizer) is measured for each worker count that the run has had. Other counts use the nearest
# measurement. Measurements expire, because network load varies during the day.


SMOOTHING = 0.9  # Weight of the previous value in the exponential moving averages.


@dataclasses.dataclass(frozen=True, slots=True)
class StepTimeModel:
    """Predicts the step time of a run for any number of workers, from measured compute times and overheads."""

    slots: int = 0  # Slots per step.
    slot_seconds: float = 0.0  # Compute time per slot, or 0 before the first measurement.
    # For each worker count, the overhead per step in seconds and the monotonic time of its latest
    # measurement.
    overheads: Mapping[int, tuple[float, float]] = dataclasses.field(default_factory=dict)

    def measured(
        self, heartbeats: Sequence[WorkerHeartbeat], slots: int, now: float
    ) -> StepTimeModel:
        """Return the step time model updated with the timings in worker heartbeats.

        Call this only if no worker has joined or left recently.
        """
        active = [
            p for p in heartbeats if p.slots > 0 and p.compute_seconds > 0 and p.step_seconds > 0
        ]
        if not active or slots <= 0:
            return self
        median_seconds = statistics.median(p.compute_seconds for p in active)
        slot_seconds = self.slot_seconds or median_seconds
        slot_seconds = SMOOTHING * slot_seconds + (1 - SMOOTHING) * median_seconds
        workers = len(active)
        overhead = max(
            0.0,
            statistics.median(p.step_seconds for p in active)
            - max_slots_per_worker(slots, workers) * median_seconds,
        )
        overheads = {
            n: (seconds, at)
            for n, (seconds, at) in self.overheads.items()
            if now - at < MEASUREMENT_TTL
        }
        known, _ = overheads.get(workers, (overhead, now))
        return StepTimeModel(
            slots,
            slot_seconds,
            overheads | {workers: (SMOOTHING * known + (1 - SMOOTHING) * overhead, now)},
        )

    def step_seconds(self, workers: int) -> float:
        """Return the predicted duration of a step with `workers` workers, in seconds."""
        nearest = min(self.overheads, key=lambda n: (abs(n - workers), n), default=0)
        return (
            max_slots_per_worker(self.slots, workers) * self.slot_seconds
            + self.overheads.get(nearest, (0.0, 0.0))[0]
        )

    def efficiency(self, workers: int) -> float:
        """Return the predicted parallel efficiency: the speedup over a single worker, divided by `workers`."""
        return self.step_seconds(1) / (workers * self.step_seconds(workers))

    def candidate_counts(self, least: int, most: int) -> list[int]:
        """Return the candidate worker counts for autoscaling, in the range from `least` to `most`.

        The candidates are `least` and every count whose predicted step time is lower than that of
        the preceding count. There are none before the first measurement.
        """
        if self.slot_seconds <= 0:
            return []
        return [
            n
            for n in range(least, min(most, self.slots) + 1)
            if n == least
            or max_slots_per_worker(self.slots, n) < max_slots_per_worker(self.slots, n - 1)
        ]


SpeedModel = StepTimeModel | ThroughputModel
"""The models of ring mode and of restart mode, which have the same methods for predictions."""


def max_slots_per_worker(slots: int, workers: int) -> int:
    """Return the number of micro-batches that the busiest worker computes per step."""
    return -(-slots // workers)


# ------------------------------------------------------------------------------------------- The scaling state of a run


# Seconds for which autoscaling is suspended after a user scales the job.
MANUAL_OVERRIDE_SECONDS = 600.0


@dataclasses.dataclass(frozen=True, slots=True)
class ScalingState:
    """The autoscaler's state for one run: its step time model and the latest scaling requests."""

    speed: StepTimeModel = dataclasses.field(default_factory=StepTimeModel)
    # Replaces `speed` in restart mode.
    throughput: Throughput = dataclasses.field(default_factory=Throughput)
    # When a user last scaled the job, on the broker's clock.
    manually_scaled_at: float = float("-inf")
    # Worker count that the autoscaler last set, or 0 if there is none or a user has overridden it.
    wanted: int = 0
    asked: NodesRequested | None = None  # The latest request for nodes.
    asked_at: float = 0.0
    asked_seq: int = 0  # Stream sequence of that request, for the compare-and-set of the next one.

    def apply(
        self, event: Event, before: Status, after: Status, at: float, seq: int
    ) -> ScalingState:
        """Return the autoscaler's state updated with one event, given the job status before and after it.

        `at` is the event's time on the broker's clock.
        """
        if after.run != before.run:
            return ScalingState(asked_seq=self.asked_seq)
        match event:
            case JobScaled(alert=alert):
                return dataclasses.replace(
                    self,
                    wanted=event.workers if alert else 0,
                    manually_scaled_at=self.manually_scaled_at if alert else at,
                )
            case MilestoneReached(run=after.run, milestone="first_step"):
                return dataclasses.replace(
                    self, throughput=Throughput(self.throughput.by_size, event)
                )
            case NodesRequested():
                return dataclasses.replace(
                    self, asked=event, asked_at=at, asked_seq=max(seq, self.asked_seq)
                )
        return self

    def measured(
        self, heartbeats: Sequence[WorkerHeartbeat], slots: int, now: float
    ) -> ScalingState:
        """Return the autoscaler's state with its step time estimates updated from worker heartbeats."""
        speed = self.speed.measured(heartbeats, slots, now)
        return self if speed is self.speed else dataclasses.replace(self, speed=speed)


# --------------------------------------------------------------------------------------- Choosing the number of workers
# The thresholds add hysteresis: the worker count changes only if the improvement exceeds the
# measurement noise.


# Efficiency by which the current count may miss the goal. A larger count must beat it by half this.
SLACK = 0.05
RESERVE = 1.1  # Safety factor on the predicted remaining time, which must fit before the deadline.
SCALE_DOWN_RESERVE = 1.3  # The larger safety factor that applies before workers are released.
COST_THRESHOLD = 0.95  # Another worker count must cost less than this fraction of the current cost.


@dataclasses.dataclass(frozen=True, slots=True)
class Bounds:
    """The current worker count of a job, and the range within which the autoscaler may choose."""

    now: int  # The current number of workers.
    least: int
    most: int  # The number of workers that the available nodes can run.
    per_node: int = 1  # The number of workers that one node can run.


@dataclasses.dataclass(frozen=True, slots=True)
class Choice:
    """A recommended number of workers, with an explanation for the user."""

    workers: int
    reason: str


def choose(goal: Goal, speed: SpeedModel, bounds: Bounds, left: int, now: float) -> Choice | None:
    """Return the recommended number of workers, or None if the current number is adequate or nothing is measured yet.

    Args:
        goal: The job's `--autoscale` goal.
        speed: The step time model of the run.
        bounds: The current worker count and its allowed range.
        left: The number of remaining steps, or 0 if unknown.
        now: The current Unix time.
    """
    most = max(bounds.most, bounds.least)
    useful = speed.candidate_counts(bounds.least, most)
    if not useful:
        return None
    # A worker count outside the allowed range is evaluated as if it were at the nearest bound.
    current = min(max(bounds.now, bounds.least), most)
    match goal.kind:
        case "efficiency":
            found = _choose_by_efficiency(goal.value, speed, useful, current)
        case "deadline":
            found = _meet_deadline(goal.value - now, speed, useful, current, left)
        case _:
            found = _choose_by_cost(speed, useful, current, bounds.per_node)
    if found is None and current != bounds.now:
        found = Choice(
            current,
            f"the job has {bounds.now} workers, but the allowed range is {bounds.least} to {most}",
        )
    return found if found is not None and found.workers != bounds.now else None


def _choose_by_efficiency(
    share: float, speed: SpeedModel, useful: list[int], current: int
) -> Choice | None:
    """Choose the largest worker count whose parallel efficiency is at least `share`."""
    more = [n for n in useful if n > current and speed.efficiency(n) >= share + SLACK / 2]
    if more:
        n = max(more)
        faster = speed.step_seconds(current) / speed.step_seconds(n)
        return Choice(
            n,
            f"{n} workers would be {faster:.1f} times as fast, at {speed.efficiency(n):.0%} "
            "efficiency",
        )
    if speed.efficiency(current) >= share - SLACK:
        return None
    n = max((n for n in useful if speed.efficiency(n) >= share), default=useful[0])
    slower = speed.step_seconds(n) / speed.step_seconds(current)
    efficiency = speed.efficiency(current)
    other = speed.efficiency(n)
    summary = f"{current} workers have {efficiency:.0%} efficiency; {n} would have {other:.0%}"
    return Choice(
        n,
        summary
        + (f" and take {slower:.1f} times as long" if slower > 1.05 else " at the same speed"),
    )


def _meet_deadline(
    seconds: float, speed: SpeedModel, useful: list[int], current: int, left: int
) -> Choice | None:
    """Choose the smallest worker count that completes the remaining steps within `seconds`."""
    if left <= 0:
        return None
    needs = {n: left * speed.step_seconds(n) for n in {*useful, current}}
    late = needs[current] * RESERVE > seconds
    reserve = RESERVE if late else SCALE_DOWN_RESERVE
    enough = [n for n in useful if needs[n] * reserve <= seconds]
    n = (
        min(enough, default=0)
        if enough
        else min(useful, key=lambda n: (needs[n], n))
        if late
        else current
    )
    if (late and needs[n] >= needs[current]) or (not late and n > current):
        return None
    remaining = _format_duration(max(seconds, 0.0))
    summary = (
        f"{current} workers need another {_format_duration(needs[current])}, and the deadline is "
        f"in {remaining}"
    )
    return Choice(n, f"{summary}; {n} would need {_format_duration(needs[n])}")


def _choose_by_cost(
    speed: SpeedModel, useful: list[int], current: int, per_node: int
) -> Choice | None:
    """Choose the worker count with the lowest node time per step. Ties are broken by step time."""
    cost = {n: -(-n // per_node) * speed.step_seconds(n) for n in {*useful, current}}
    n = min(useful, key=lambda n: (cost[n], -n))
    if n == current or cost[n] > COST_THRESHOLD * cost[current]:
        return None
    share = cost[n] / cost[current]
    return Choice(
        n,
        f"with {n} workers, a step would use {share:.0%} of the node time that it uses with "
        f"{current}",
    )


def _format_duration(seconds: float) -> str:
    return f"{seconds / 3600:.1f} h" if seconds >= 5400 else f"{seconds / 60:.0f} min"
