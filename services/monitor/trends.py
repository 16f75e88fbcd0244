"""Tracks memory use, disk use, slowdowns and link failures, so that rules can predict failures."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from reknit.events import (
    DrainRequested,
    Event,
    MilestoneReached,
    NodeHeartbeat,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.job.status.alerts import AlertType
from reknit.job.status.model import Status

# ------------------------------------------------------------------------------------ Linear trends


SAMPLE_INTERVAL = 2.0  # Minimum number of seconds between two samples.
MAX_SAMPLES = 90  # A full window covers about three minutes.
MIN_TREND_SECONDS = 8.0  # Seconds that the samples must span before a slope is estimated.
_MIN_TREND_SAMPLES = 4
# The recent slope is estimated from the last third of the samples, but from at least this many.
_MIN_RECENT_SAMPLES = 3
# Growth has leveled off if the recent slope is at most this fraction of the overall slope.
_LEVELED_OFF_RATIO = 0.5
# A trend of fewer seconds may be a temporary burst, so its extrapolation is limited.
_ESTABLISHED_TREND_SECONDS = 60.0
# That limit, as a multiple of the trend's span.
_SHORT_TREND_HORIZON_FACTOR = 3.0


class Sample(NamedTuple):
    """One measurement of a trend."""

    at: float  # On the monotonic clock.
    value: float


@dataclasses.dataclass(frozen=True, slots=True)
class Trend:
    """A sliding window of samples, oldest first, for estimating a linear trend."""

    samples: tuple[Sample, ...] = ()

    def add(self, now: float, value: float) -> Trend:
        """Return the trend with a new sample, unless the previous sample is too recent."""
        if self.samples and now - self.samples[-1].at < SAMPLE_INTERVAL:
            return self
        samples = (*self.samples, Sample(now, value))
        return Trend(samples[-MAX_SAMPLES:])

    @property
    def span(self) -> float:
        """The number of seconds between the oldest and the latest measurement of the trend."""
        if self.samples:
            return self.samples[-1].at - self.samples[0].at
        return 0.0

    @property
    def growth(self) -> float:
        """The increase in value from the oldest to the latest measurement of the trend."""
        if self.samples:
            return self.samples[-1].value - self.samples[0].value
        return 0.0

    def slope(self) -> float:
        """Return the trend's growth per second by linear regression.

        The result is 0 if there are too few measurements or the growth has leveled off. For
        example, a cache that fills as 1, 2, 3, 4, 4, 4 has grown overall, but not recently. For a
        falling trend, the result is 0 or negative, and does not measure the decline.
        """
        if self.span < MIN_TREND_SECONDS or len(self.samples) < _MIN_TREND_SAMPLES:
            return 0.0
        overall = _slope(self.samples)
        last_third = max(len(self.samples) // 3, _MIN_RECENT_SAMPLES)
        recent = _slope(self.samples[-last_third:])
        return overall if recent > _LEVELED_OFF_RATIO * overall else 0.0


def is_exhaustion_imminent(seconds_left: float, span: float, max_horizon: float) -> bool:
    """Return whether a resource that will last `seconds_left` more seconds should raise an alert.

    A trend observed for a `span` of at least a minute is extrapolated `max_horizon` seconds ahead.
    A shorter trend is extrapolated for only three times its span.
    """
    if span >= _ESTABLISHED_TREND_SECONDS:
        return seconds_left < max_horizon
    return seconds_left < _SHORT_TREND_HORIZON_FACTOR * span


def _slope(samples: tuple[Sample, ...]) -> float:
    times, values = zip(*samples, strict=True)
    return statistics.linear_regression(times, values).slope


# ----------------------------------------------------------------------------- The signals of a run


# Seconds for which a broken connection is remembered.
LINK_FAILURE_WINDOW = 600.0
# A worker is tracked once its compute time reaches this multiple of the median of the others.
SLOWNESS_THRESHOLD = 1.5


@dataclasses.dataclass(frozen=True, slots=True)
class LinkFailure:
    """A connection between workers on two nodes that broke while both workers were running."""

    at: float  # Unix time on the broker's clock.
    nodes: tuple[str, ...]  # The sorted names of the two nodes.


@dataclasses.dataclass(frozen=True, slots=True)
class HealthSignals:
    """The trends and connection failures of one run, from which alert rules predict failures.

    Attributes:
        memory: Resident bytes of each training worker. The trend is reset when the worker restarts.
        disks: Used disk space of each node in bytes, offset by an unknown constant.
        slowness: For each slow worker, the ratio of its compute time to that of the other workers.
        breaks: The recently broken connections between nodes.
        replaced: Nodes on which a worker was replaced because it kept slowing down.
    """

    memory: Mapping[str, Trend] = dataclasses.field(default_factory=dict)
    disks: Mapping[str, Trend] = dataclasses.field(default_factory=dict)
    slowness: Mapping[str, Trend] = dataclasses.field(default_factory=dict)
    breaks: tuple[LinkFailure, ...] = ()
    replaced: frozenset[str] = frozenset()

    def apply_heartbeat(
        self, heartbeat: WorkerHeartbeat | NodeHeartbeat, now: float
    ) -> HealthSignals:
        """Update the memory and disk usage trends from one heartbeat.

        Memory that a worker allocates while starting or syncing does not count as growth.
        """
        if isinstance(heartbeat, NodeHeartbeat):
            signals = self._with_disk(heartbeat, now)
            if _is_training(heartbeat):
                return signals.with_memory(heartbeat.ranks, now)
            return signals
        if not heartbeat.current or heartbeat.phase in ("starting", "sync"):
            return self
        return self.with_memory([heartbeat], now)

    def _with_disk(self, heartbeat: NodeHeartbeat, now: float) -> HealthSignals:
        if heartbeat.disk_free is None:
            return self
        previous = self.disks.get(heartbeat.node, Trend())
        trend = previous.add(now, -heartbeat.disk_free)
        if trend is previous:
            return self
        return dataclasses.replace(self, disks={**self.disks, heartbeat.node: trend})

    def with_memory(self, heartbeats: Iterable[WorkerHeartbeat], now: float) -> HealthSignals:
        """Record the memory use of workers that are training."""
        changed = {}
        for heartbeat in heartbeats:
            if heartbeat.rss <= 0:
                continue
            previous = self.memory.get(heartbeat.worker) or Trend()
            trend = previous.add(now, heartbeat.rss)
            if trend is not previous:
                changed[heartbeat.worker] = trend
        if changed:
            return dataclasses.replace(self, memory={**self.memory, **changed})
        return self

    def apply(self, event: Event, before: Status, after: Status, at: float) -> HealthSignals:
        """Return the signals after one event, given the job status before and after it.

        `at` is the event's time on the broker's clock.
        """
        if after.run != before.run:
            return HealthSignals()
        signals = self._with_event(event, after, at)
        if after.mode != "ring":
            return signals  # In restart mode, each membership change resets `memory`.
        memory = _without_restarted(signals.memory, before, after)
        return dataclasses.replace(signals, memory=memory)

    def _with_event(self, event: Event, after: Status, at: float) -> HealthSignals:
        match event:
            case WorldChanged(mode="restart"):
                return dataclasses.replace(self, memory={})
            # Collectives during the setup may have started a trend.
            case MilestoneReached(milestone="first_step"):
                return dataclasses.replace(self, memory={})
            case WorldChanged():
                nodes = {member.worker: member.node for member in event.members}
                recent = (link for link in self.breaks if at - link.at < LINK_FAILURE_WINDOW)
                return dataclasses.replace(self, breaks=(*recent, *_broken_links(event, nodes, at)))
            case DrainRequested(replace=True) if _was_slow(event) and event.target in after.workers:
                node = after.workers[event.target].node
                return dataclasses.replace(self, replaced=self.replaced | {node})
        return self

    def with_slowness(self, ratios: Mapping[str, float], now: float) -> HealthSignals:
        """Record each slow worker's relative compute time, and forget all other workers."""
        slow = {
            worker: self.slowness.get(worker, Trend()).add(now, ratio)
            for worker, ratio in ratios.items()
            if ratio >= SLOWNESS_THRESHOLD
        }
        if not slow and not self.slowness:
            return self
        return dataclasses.replace(self, slowness=slow)


def _without_restarted(
    trends: Mapping[str, Trend], before: Status, after: Status
) -> dict[str, Trend]:
    return {
        worker: trend
        for worker, trend in trends.items()
        if _incarnation(before, worker) == _incarnation(after, worker)
    }


def _is_training(heartbeat: NodeHeartbeat) -> bool:
    """Return whether a node's ranks complete steps, or collectives if they count no steps."""
    progress = heartbeat.progress
    if progress is None:
        return False
    if progress.step is None:
        return bool(progress.collective_rate)
    return bool(progress.step_seconds)


def _broken_links(
    world: WorldChanged, nodes: Mapping[str, str], at: float
) -> tuple[LinkFailure, ...]:
    """Return the broken links that caused an unplanned membership change without removals."""
    if world.removed or world.planned:
        return ()

    links = set()
    for evidence in world.evidence:
        if evidence.source != "ring":
            continue
        peer = nodes.get(evidence.about)
        observer = nodes.get(evidence.observer)
        if peer and observer and peer != observer:
            links.add(tuple(sorted((peer, observer))))
    return tuple(LinkFailure(at, link) for link in sorted(links))


def _was_slow(event: DrainRequested) -> bool:
    """Return whether the drain is the remediation for a worker that kept slowing down."""
    alert_name = event.alert.partition("/")[0]  # The format is "name/subject/number".
    return alert_name == AlertType.STRAGGLER_WORSENING.value.name


def _incarnation(status: Status, worker: str) -> int | None:
    worker_status = status.workers.get(worker)
    if worker_status is not None:
        return worker_status.incarnation
    return None
