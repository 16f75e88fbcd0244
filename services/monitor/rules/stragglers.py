"""Alert rules for slow workers and unevenly distributed micro-batches.

Workers are compared by their compute time per micro-batch, because the all-reduce makes their step
times equal. A node with a label such as `speed=0.5` is compared with the speed that it declares.
"""

from __future__ import annotations

import bisect
import dataclasses
from collections.abc import Iterable

from reknit._utils.formatting import format_count
from reknit.config.labels import speed_of
from reknit.job.sampling.micro_batch_assignment import optimal_step_seconds
from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.services.monitor.trends import SAMPLE_INTERVAL

from . import remediation
from .rule import Rule

# A straggler exceeds this multiple of the other workers' median compute time.
RAISE_AT = 2.0
# An active alert uses this lower multiple, so that it does not flap.
CLEAR_AT = 1.5
# Seconds for which a problem must last before its alert is raised.
HOLD = 10.0
# Seconds for which a problem must be absent before its alert is cleared.
RELEASE = 5.0
# Smaller differences in the compute time per slot are treated as noise.
NOISE_SECONDS = 0.002


@dataclasses.dataclass(frozen=True, slots=True)
class _ComputeTime:
    """A worker's seconds per micro-batch."""

    actual: float
    expected: float  # The other workers' median, adjusted for the declared speeds of the nodes.

    @property
    def slowness(self) -> float:
        """The ratio of the actual to the expected time, or 1 unless it is measurably higher."""
        return self.actual / self.expected if self.actual - self.expected >= NOISE_SECONDS else 1.0

    def exceeds(self, factor: float) -> bool:
        """Return whether the worker is measurably slow, and by more than `factor`."""
        return self.slowness > 1 and self.actual > factor * self.expected


def _compute_times(view: View, now: float) -> dict[str, _ComputeTime]:
    """Return each worker's compute time, or nothing if there is only one worker."""
    seconds = _seconds_per_micro_batch(view, now)
    speeds = {worker: _declared_speed(view, worker) for worker in seconds}
    ordered = sorted(actual * speeds[worker] for worker, actual in seconds.items())
    if len(ordered) < 2:
        return {}
    return {
        worker: _ComputeTime(
            actual, median_without(ordered, actual * speeds[worker]) / speeds[worker]
        )
        for worker, actual in seconds.items()
    }


def slowness(view: View, now: float) -> dict[str, float]:
    """Return each worker's ratio of actual to expected compute time, or 1 within the noise."""
    return {worker: time.slowness for worker, time in _compute_times(view, now).items()}


def _straggler(view: View, now: float) -> Iterable[Finding]:
    """Report workers that compute much more slowly than the others."""
    times = _compute_times(view, now)
    for worker, time in times.items():
        limit = CLEAR_AT if view.is_raised(AlertType.STRAGGLER, worker) else RAISE_AT
        if not time.exceeds(limit):
            continue
        node = view.status.workers[worker].node
        speed = _declared_speed(view, worker)
        comparison = f"{time.slowness:.1f} times as long"
        if speed != 1:
            comparison += f" as expected for speed={speed:g}"
        peer_time = f"{time.expected * speed * 1e3:.0f} ms"
        if any(_declared_speed(view, peer) != 1 for peer in times if peer != worker):
            peer_time += " when normalized to speed=1"
        reason = (
            f"{worker} on {node} takes {time.actual * 1e3:.0f} ms per micro-batch, and the "
            f"other workers take {peer_time} ({comparison})"
        )
        hint = (
            f"check what else runs on {node}; the worker is assigned fewer micro-batches in the "
            "meantime. If the machine is simply slower, start it with --label "
            f"speed={speed * time.expected / time.actual:.1g}"
        )
        yield Finding(AlertType.STRAGGLER, worker, reason, hint, hold=HOLD, release=RELEASE)


def _seconds_per_micro_batch(view: View, now: float) -> dict[str, float]:
    """Return the compute time per micro-batch of each worker that computes any."""
    return {
        heartbeat.worker: heartbeat.compute_seconds
        for heartbeat in view.recent_heartbeats(now)
        if heartbeat.slots > 0 and heartbeat.compute_seconds > 0
    }


def _declared_speed(view: View, worker: str) -> float:
    """Return the relative speed in the `speed` label of a worker's node, or 1 by default."""
    node = view.status.nodes.get(view.status.workers[worker].node)
    if node is None:
        return 1.0
    return speed_of(node.labels) or 1.0


def median_without(ordered: list[float], value: float) -> float:
    """Return the median of at least two sorted values, excluding one occurrence of `value`."""
    excluded = bisect.bisect_left(ordered, value)
    count = len(ordered) - 1

    def nth(i: int) -> float:
        return ordered[i] if i < excluded else ordered[i + 1]

    return (nth((count - 1) // 2) + nth(count // 2)) / 2


# ----------------------------------------------------------------------------------- Load imbalance


# Fraction of the compute time that workers must be idle for a load imbalance alert.
IDLE_FRACTION = 0.25
# An active alert uses this lower fraction, so that it does not flap.
CLEAR_IDLE_FRACTION = IDLE_FRACTION / 2
# Minimum idle seconds per step for that alert.
MIN_IDLE_SECONDS = 0.02
# Suggest draining the slowest worker if that cuts the step's compute time to this fraction.
DRAIN_THRESHOLD = 0.8
# The factors by which an alert may suggest multiplying the number of slots.
SLOT_FACTORS = range(2, 9)
# Seconds for which an imbalance must last, or be absent, before its alert is raised or cleared.
IMBALANCE_HOLD = 3 * HOLD


class _StepEstimate:
    """The compute time of a step with the best possible assignment of its slots."""

    def __init__(self, slots: int, seconds_per_slot: dict[str, float]) -> None:
        self.slots = slots
        self.seconds_per_slot = seconds_per_slot
        self._durations = list(seconds_per_slot.values())
        self.seconds = optimal_step_seconds(slots, self._durations)
        # The ideal time assumes that slots can be divided freely. Two workers that need 10 ms per
        # slot compute three slots in 20 ms, but ideally in 15 ms.
        self.ideal_seconds = slots / sum(1 / duration for duration in self._durations)

    def seconds_if_split(self, factor: int) -> float:
        """Return the compute time if each micro-batch were split into `factor` parts."""
        return optimal_step_seconds(factor * self.slots, self._durations) / factor

    def seconds_without(self, worker: str) -> float:
        """Return the compute time if a worker were drained."""
        remaining = [seconds for name, seconds in self.seconds_per_slot.items() if name != worker]
        return optimal_step_seconds(self.slots, remaining)


def _load_imbalance(view: View, now: float) -> Iterable[Finding]:
    """Report idle workers, if smaller micro-batches or draining the slowest worker would help."""
    seconds = _seconds_per_micro_batch(view, now)
    slots = view.status.slots
    terms = view.status.terms
    if len(seconds) < 2 or terms is None:
        return
    if sum(heartbeat.slots for heartbeat in view.recent_heartbeats(now)) != slots:
        return  # The heartbeats of some workers are missing.

    step = _StepEstimate(slots, seconds)
    is_raised = view.is_raised(AlertType.LOAD_IMBALANCE, view.job)
    idle_limit = CLEAR_IDLE_FRACTION if is_raised else IDLE_FRACTION
    if step.seconds - step.ideal_seconds < max(MIN_IDLE_SECONDS, idle_limit * step.seconds):
        return

    hints = [hint for hint in (_split_hint(step, terms.micro_batch), _drain_hint(step)) if hint]
    if hints:
        reason = (
            f"{format_count(slots, 'slot')} cannot be balanced across these "
            f"{format_count(len(seconds), 'worker')}, which are idle for "
            f"{1 - step.ideal_seconds / step.seconds:.0%} of the {step.seconds * 1e3:.0f} ms of "
            "compute time per step"
        )
        yield Finding(
            AlertType.LOAD_IMBALANCE,
            view.job,
            reason,
            "; or ".join(hints),
            hold=IMBALANCE_HOLD,
            release=IMBALANCE_HOLD,
        )


def _split_hint(step: _StepEstimate, micro_batch_size: int) -> str | None:
    """Suggest smaller micro-batches, if they would remove over half of the idle time."""
    if not micro_batch_size:
        return None
    target_seconds = (step.seconds + step.ideal_seconds) / 2
    for factor in SLOT_FACTORS:
        if micro_batch_size % factor == 0 and step.seconds_if_split(factor) < target_seconds:
            return (
                "split the same batch into smaller micro-batches: use --slots "
                f"{factor * step.slots} and a micro-batch size of {micro_batch_size // factor} "
                f"instead of {micro_batch_size}"
            )
    return None


def _drain_hint(step: _StepEstimate) -> str | None:
    """Suggest draining the slowest worker, if that would shorten the step enough."""
    slowest = max(step.seconds_per_slot, key=lambda worker: (step.seconds_per_slot[worker], worker))
    drained_seconds = step.seconds_without(slowest)
    if drained_seconds >= DRAIN_THRESHOLD * step.seconds:
        return None
    return (
        f"run `reknit drain {slowest}`, which would reduce the compute time to "
        f"{drained_seconds * 1e3:.0f} ms"
    )


# ----------------------------------------------------------------------------- Worsening stragglers


# Minimum ratio of the worker's compute time to that of the others.
MIN_SLOWDOWN = 3.0
# Minimum ratio of the slowdown in the last third of the samples to that in the first third.
MIN_WORSENING = 1.5
# Minimum number of seconds that the samples must span.
MIN_WORSENING_SECONDS = 60.0
# Seconds for which the worsening must be absent before its alert is cleared.
WORSENING_RELEASE = 10.0


def _check_worsening_stragglers(view: View, _now: float) -> Iterable[Finding]:
    """Report slow workers whose compute time continues to increase."""
    for worker, trend in view.signals.slowness.items():
        worker_status = view.status.workers.get(worker)
        if worker_status is None or trend.span < MIN_WORSENING_SECONDS or trend.slope() <= 0:
            continue
        values = [value for _, value in trend.samples]
        third = len(values) // 3  # At least 1, because a positive slope requires four samples.
        first = sum(values[:third]) / third
        last = sum(values[-third:]) / third
        if last < MIN_SLOWDOWN or last < MIN_WORSENING * first:
            continue
        reason = (
            f"{worker} on {worker_status.node} is slowing down: it takes {last:.1f} times as long "
            f"per micro-batch as the other workers, up from {first:.1f} times "
            f"{trend.span / 60:.0f} minutes ago"
        )
        hint = f"check what else runs on {worker_status.node}, and whether its CPU is overheating"
        if worker_status.node in view.signals.replaced:
            # A replacement has also slowed down, so the machine is at fault.
            action = remediation.drain(view, worker_status.node, hint)
        else:
            action = remediation.replace(view, worker)
        yield Finding(
            AlertType.STRAGGLER_WORSENING,
            worker,
            reason,
            **action,
            hold=HOLD,
            release=WORSENING_RELEASE,
        )


RULES = (
    Rule((AlertType.STRAGGLER,), _straggler, clears_at_end=True, heartbeat_seconds=HOLD),
    Rule((AlertType.LOAD_IMBALANCE,), _load_imbalance, clears_at_end=True, heartbeat_seconds=HOLD),
    Rule(
        (AlertType.STRAGGLER_WORSENING,),
        _check_worsening_stragglers,
        clears_at_end=True,
        heartbeat_seconds=SAMPLE_INTERVAL,
    ),
)
