"""What is remembered of memory, disks, speed and links; each sign is small, and gone when it says nothing any more."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from reknit.events import DrainAsked, Event, NodeHeartbeat, WorkerHeartbeat, WorldChanged
from reknit.status.status import Status

from .trend import Trend

WINDOW = 600.0  # seconds for which a broken link counts
NOTED = 1.5  # times the median of the others, from which on a slow worker is watched


@dataclasses.dataclass(frozen=True, slots=True)
class Broken:
    """A link between workers of two nodes broke while both lived."""

    at: float  # seconds since the epoch by the broker's clock
    one: str  # a node
    other: str


@dataclasses.dataclass(frozen=True, slots=True)
class Signs:
    """Of one run."""

    # bytes of each worker that trains; a new incarnation begins a new one.
    memory: Mapping[str, Trend] = dataclasses.field(default_factory=dict)
    # node -> bytes used on its disk, less an unknown constant.
    disks: Mapping[str, Trend] = dataclasses.field(default_factory=dict)
    # slow worker -> how many times as long as the others it computes.
    slowness: Mapping[str, Trend] = dataclasses.field(default_factory=dict)
    breaks: tuple[Broken, ...] = ()
    replaced: frozenset[str] = frozenset()  # nodes on which a worker was replaced as it got slower

    def hear(self, pulse: WorkerHeartbeat | NodeHeartbeat, now: float) -> Signs:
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

    def see(self, event: Event, before: Status, after: Status, at: float) -> Signs:
        """Take in one event of the log, with the status before and after it; `at`: when, by the broker's clock."""
        if after.run != before.run:
            return Signs()
        match event:
            case WorldChanged():
                nodes = {m.worker: m.node for m in event.members}
                recent = (b for b in self.breaks if at - b.at < WINDOW)
                return dataclasses.replace(self, breaks=(*recent, *broken_in(event, nodes, at)))
            case DrainAsked(replace=True, target=target) if _was_slow(event) and target in after.workers:
                return dataclasses.replace(self, replaced=self.replaced | {after.workers[target].node})
        anew = [w for w in self.memory if _incarnation(before, w) != _incarnation(after, w)]
        return self._without(anew) if anew else self

    def compare(self, ratios: Mapping[str, float], now: float) -> Signs:
        """Take in how many times as long as the others each worker computes."""
        slow = {w: self.slowness.get(w, Trend()).add(now, ratio) for w, ratio in ratios.items() if ratio >= NOTED}
        return dataclasses.replace(self, slowness=slow) if slow or self.slowness else self

    def _without(self, workers: Iterable[str]) -> Signs:
        memory = {w: trend for w, trend in self.memory.items() if w not in workers}
        return dataclasses.replace(self, memory=memory)


def broken_in(world: WorldChanged, nodes: Mapping[str, str], at: float) -> tuple[Broken, ...]:
    """Return the links between two nodes that made a new world necessary although nobody was lost."""
    if world.removed or world.planned:
        return ()
    ends = {
        (min(a, b), max(a, b))
        for e in world.evidence
        if e.source == "ring" and (a := nodes.get(e.about)) and (b := nodes.get(e.observer)) and a != b
    }
    return tuple(Broken(at, a, b) for a, b in sorted(ends))


def _was_slow(event: DrainAsked) -> bool:
    return event.alert.startswith("straggler-worsens/")


def _incarnation(status: Status, worker: str) -> int:
    known = status.workers.get(worker)
    return known.incarnation if known is not None else -1
