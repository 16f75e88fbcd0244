"""Tracks memory use, disk use, slowdowns and link failures over time, so that rules can predict failures."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Iterable, Mapping

from reknit.events import DrainAsked, Event, NodeHeartbeat, WorkerHeartbeat, WorldChanged
from reknit.status.alerts import AlertType
from reknit.status.status import Status

# -------------------------------------------------------------------------------------------------------- Linear trends


SAMPLE_INTERVAL = 2.0  # seconds between two samples
MAX_SAMPLES = 90
MIN_TREND_SECONDS = 8.0  # seconds that samples must span before they say anything at all


@dataclasses.dataclass(frozen=True, slots=True)
class Trend:
    """Samples (monotonic seconds, value), the newest last."""

    samples: tuple[tuple[float, float], ...] = ()

    def add(self, now: float, value: float) -> Trend:
        """Take in a measurement; too soon after the one before it changes nothing."""
        if self.samples and now - self.samples[-1][0] < SAMPLE_INTERVAL:
            return self
        return Trend((*self.samples[-MAX_SAMPLES + 1 :], (now, value)))

    @property
    def span(self) -> float:
        """Seconds between the oldest sample and the newest."""
        return self.samples[-1][0] - self.samples[0][0] if self.samples else 0.0

    @property
    def grown(self) -> float:
        """How much the newest sample is above the oldest."""
        return self.samples[-1][1] - self.samples[0][1] if self.samples else 0.0

    def slope(self) -> float:
        """Return the growth a second by least squares; 0 if it is not known yet, or has all but stopped lately."""
        if self.span < MIN_TREND_SECONDS or len(self.samples) < 4:
            return 0.0
        whole = _slope(self.samples)
        return whole if _slope(self.samples[-max(len(self.samples) // 3, 3) :]) > whole / 2 else 0.0


def runs_out(left: float, span: float, soon: float) -> bool:
    """True if what lasts for `left` seconds more is about to run out, as far as growth over `span` seconds can tell.

    A minute of growth is believed for `soon` seconds ahead; a shorter one for three times as long as it lasts.
    """
    return left < (soon if span >= 60.0 else 3.0 * span)


def _slope(samples: tuple[tuple[float, float], ...]) -> float:
    return statistics.linear_regression(*zip(*samples, strict=True)).slope


# ------------------------------------------------------------------------------------------------- The signals of a run


LINK_FAILURE_WINDOW = 600.0  # seconds for which a broken link counts
NOTED = 1.5  # times the median of the others, from which on a slow worker is watched


@dataclasses.dataclass(frozen=True, slots=True)
class LinkFailure:
    """A link between workers of two nodes broke while both lived."""

    at: float  # seconds since the epoch by the broker's clock
    one: str  # a node
    other: str


@dataclasses.dataclass(frozen=True, slots=True)
class HealthSignals:
    """Of one run."""

    # bytes of each worker that trains; a new incarnation begins a new one.
    memory: Mapping[str, Trend] = dataclasses.field(default_factory=dict)
    # node -> bytes used on its disk, less an unknown constant.
    disks: Mapping[str, Trend] = dataclasses.field(default_factory=dict)
    # slow worker -> how many times as long as the others it computes.
    slowness: Mapping[str, Trend] = dataclasses.field(default_factory=dict)
    breaks: tuple[LinkFailure, ...] = ()
    replaced: frozenset[str] = frozenset()  # nodes on which a worker was replaced as it got slower

    def hear(self, pulse: WorkerHeartbeat | NodeHeartbeat, now: float) -> HealthSignals:
        """Take in one heartbeat; what a worker takes before it trains is no growth."""
        if isinstance(pulse, NodeHeartbeat):
            known = self.disks.get(pulse.node, Trend())
            trend = known.add(now, -pulse.disk_free) if pulse.disk_free > 0 else known
            return self if trend is known else dataclasses.replace(self, disks={**self.disks, pulse.node: trend})
        if pulse.rss <= 0 or not pulse.current or pulse.phase in ("starting", "learn"):
            return self
        known = self.memory.get(pulse.worker, Trend())
        trend = known.add(now, pulse.rss)
        return self if trend is known else dataclasses.replace(self, memory={**self.memory, pulse.worker: trend})

    def see(self, event: Event, before: Status, after: Status, at: float) -> HealthSignals:
        """Take in one event of the log, with the status before and after it; `at`: when, by the broker's clock."""
        if after.run != before.run:
            return HealthSignals()
        match event:
            case WorldChanged():
                nodes = {m.worker: m.node for m in event.members}
                recent = (b for b in self.breaks if at - b.at < LINK_FAILURE_WINDOW)
                return dataclasses.replace(self, breaks=(*recent, *_broken_in(event, nodes, at)))
            case DrainAsked(replace=True, target=target) if _was_slow(event) and target in after.workers:
                return dataclasses.replace(self, replaced=self.replaced | {after.workers[target].node})
        anew = [w for w in self.memory if _incarnation(before, w) != _incarnation(after, w)]
        return self._without(anew) if anew else self

    def compare(self, ratios: Mapping[str, float], now: float) -> HealthSignals:
        """Take in how many times as long as the others each worker computes."""
        slow = {w: self.slowness.get(w, Trend()).add(now, ratio) for w, ratio in ratios.items() if ratio >= NOTED}
        return dataclasses.replace(self, slowness=slow) if slow or self.slowness else self

    def _without(self, workers: Iterable[str]) -> HealthSignals:
        memory = {w: trend for w, trend in self.memory.items() if w not in workers}
        return dataclasses.replace(self, memory=memory)


def _broken_in(world: WorldChanged, nodes: Mapping[str, str], at: float) -> tuple[LinkFailure, ...]:
    """Return the links between two nodes that made a new world necessary although nobody was lost."""
    if world.removed or world.planned:
        return ()
    ends = {
        (min(a, b), max(a, b))
        for e in world.evidence
        if e.source == "ring" and (a := nodes.get(e.about)) and (b := nodes.get(e.observer)) and a != b
    }
    return tuple(LinkFailure(at, a, b) for a, b in sorted(ends))


def _was_slow(event: DrainAsked) -> bool:
    return event.alert.partition("/")[0] == AlertType.STRAGGLER_WORSENING.value.name


def _incarnation(status: Status, worker: str) -> int:
    known = status.workers.get(worker)
    return known.incarnation if known is not None else -1
