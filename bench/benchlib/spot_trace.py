"""The spot-instance trace of the goodput benchmark, and the accounting of useful work.

This module performs no I/O.
"""

from __future__ import annotations

import itertools
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from harness.step_log import Step

Kind = Literal["kill", "notice", "return"]


@dataclass(frozen=True)
class Event:
    """A kill, a preemption notice or the return of a node, `at` seconds into a trace."""

    at: float
    kind: Kind
    node: int


@dataclass(frozen=True)
class Trace:
    """The events that a job on spot instances experiences, in chronological order.

    Attributes:
        notice_seconds: The time from a preemption notice until the node is killed.
    """

    nodes: int
    seconds: float
    notice_seconds: float
    events: tuple[Event, ...]

    @property
    def mtbf(self) -> float:
        """The mean time between preemptions without notice.

        Only these can lose the work since the last checkpoint.
        """
        return self.seconds / sum(event.kind == "kill" for event in self.events)

    def actions(self) -> list[Event]:
        """Return the events and the kill that follows each notice, in chronological order."""
        kills = [
            Event(e.at + self.notice_seconds, "kill", e.node)
            for e in self.events
            if e.kind == "notice"
        ]
        return sorted([*self.events, *kills], key=lambda event: event.at)

    def available(self, at: float) -> int:
        """Return the number of nodes that exist at a time.

        A node exists until the end of its notice period.
        """
        change = {"kill": -1, "notice": 0, "return": 1}
        return self.nodes + sum(change[action.kind] for action in self.actions() if action.at <= at)

    def next_event(self, count: int) -> Event | None:
        """Return an event for the end of the trace, unless each kind has occurred `count` times.

        A missing node returns first. Otherwise the node that has been present the longest leaves.
        """
        counts = Counter(event.kind for event in self.events)
        if all(counts[kind] >= count for kind in get_args(Kind)):
            return None
        latest = {node: Event(-1.0, "return", node) for node in range(1, self.nodes)}
        latest |= {event.node: event for event in self.events}
        for event in latest.values():
            if event.kind != "return":
                return Event(self.seconds, "return", event.node)
        oldest = min(latest.values(), key=lambda event: event.at).node
        return Event(
            self.seconds, "kill" if counts["kill"] <= counts["notice"] else "notice", oldest
        )

    def capacity(self, until: float) -> float:
        """Return the seconds of training that the existing nodes could complete by a time."""
        times = [0.0, *(action.at for action in self.actions() if action.at < until), until]
        return (
            sum((end - start) * self.available(start) for start, end in itertools.pairwise(times))
            / self.nodes
        )


TRACE = Trace(
    nodes=4,
    seconds=120.0,
    notice_seconds=5.0,
    events=(
        Event(0.0, "kill", 3),
        Event(20.0, "return", 3),
        Event(40.0, "notice", 2),
        Event(60.0, "kill", 1),
        Event(80.0, "return", 2),
        Event(100.0, "return", 1),
    ),
)
"""A synthetic trace.

Node 0 is never preempted, because torchrun cannot survive the loss of its rendezvous store.
"""
QUICK_TRACE = Trace(TRACE.nodes, 60.0, TRACE.notice_seconds, TRACE.events[:3])
"""The first half of `TRACE`, which has one event of each kind."""


@dataclass(frozen=True)
class UsefulStep:
    """The first completion of a step, and the number of nodes that computed the step."""

    time: float
    nodes: int


@dataclass(frozen=True)
class EventCost:
    """What one event cost a system until the next event, in seconds.

    Attributes:
        stall_s: The time in which the whole job made no progress, including the time for repeated
            steps.
        join_s: For a return, the time until all existing nodes were training. It is at most the
            time to the next event.
    """

    kind: Kind
    stall_s: float
    join_s: float | None


def useful_steps(records: Iterable[Step]) -> list[UsefulStep]:
    """Return each step once, in chronological order.

    Records of workers that were only syncing state are ignored.
    """
    by_step: dict[int, list[Step]] = defaultdict(list)
    for record in records:
        if record.slots:
            by_step[record.step].append(record)
    steps = [
        UsefulStep(min(r.time for r in same), len({r.worker for r in same}))
        for same in by_step.values()
    ]
    return sorted(steps, key=lambda step: step.time)


def progress(records: Sequence[Step], since: float, until: float) -> int:
    """Return the number of steps by which the model advanced.

    A rollback subtracts the steps that it discards.
    """

    def position(at: float) -> int:
        return max(
            ((r.time, r.step + 1) for r in records if r.slots and r.time <= at), default=(at, 0)
        )[1]

    return position(until) - position(since)


def steps_per_second(steps: Sequence[UsefulStep], since: float, until: float) -> float:
    """Return the rate of the steps in a time window, or 0 if it has fewer than two steps."""
    times = [step.time for step in steps if since <= step.time <= until]
    return (len(times) - 1) / (times[-1] - times[0]) if len(times) > 1 else 0.0


def normal_step_seconds(steps: Sequence[UsefulStep], nodes: int) -> dict[int, float]:
    """Return the normal step time for each node count. Some steps must have had all `nodes`."""
    durations: dict[int, list[float]] = defaultdict(list)
    for previous, step in itertools.pairwise(steps):
        durations[step.nodes].append(step.time - previous.time)
    with_all_nodes = statistics.median(durations[nodes])
    # If a size lasted only for a step or two, its median includes a stall. Linear scaling is an
    # upper bound.
    return {
        size: min(statistics.median(each), with_all_nodes * nodes / size)
        for size, each in durations.items()
    }


def event_costs(steps: Sequence[UsefulStep], trace: Trace, start: float) -> list[EventCost]:
    """Return the cost of each event of a trace whose replay started at the wall-clock time `start`.

    The stall is the time that useful steps of normal duration do not account for. It therefore
    excludes the capacity of the missing nodes, which every system loses.
    """
    normal = normal_step_seconds(steps, trace.nodes)
    ends = [*(event.at for event in trace.events[1:]), trace.seconds]
    costs = []
    for event, end in zip(trace.events, ends, strict=True):
        since, until = start + event.at, start + end
        productive = sum(
            max(0.0, min(s.time, until) - max(s.time - normal[s.nodes], since)) for s in steps[1:]
        )
        complete = (
            s.time for s in steps if since < s.time < until and s.nodes == trace.available(event.at)
        )
        join = round(min(complete, default=until) - since, 3) if event.kind == "return" else None
        costs.append(EventCost(event.kind, round(max(0.0, until - since - productive), 3), join))
    return costs
