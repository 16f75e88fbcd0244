"""Combines the counters and metrics of a node's ranks for the agent's heartbeat. It performs no I/O."""

from __future__ import annotations

import collections
from collections.abc import Mapping, Sequence

from reknit.events import LoggedValue, NodeProgress, merge_metrics
from reknit.worker.process.step_counter import UNKNOWN, Reading

_WINDOW = 10.0  # Seconds over which a rate is averaged.


class RateMeter:
    """Measures how fast a counter has recently increased. A rate covers at least two observations."""

    def __init__(self) -> None:
        self._points: collections.deque[tuple[float, int]] = collections.deque()

    def observe(self, at: float, count: int) -> None:
        """Record the value of the counter at a monotonic time. If it has decreased, the measurement starts again."""
        points = self._points
        if points and count < points[-1][1]:
            points.clear()
        points.append((at, count))
        while len(points) > 2 and at - points[1][0] >= _WINDOW:
            points.popleft()

    @property
    def per_second(self) -> float | None:
        """The increase per second, or None if it is not known yet."""
        if not self._points:
            return None
        (start, first), (end, last) = self._points[0], self._points[-1]
        return (last - first) / (end - start) if end > start else None


class RankProgress:
    """What the agent knows about the progress of one rank process."""

    def __init__(self) -> None:
        self.counter = Reading()
        self.metrics: Mapping[str, LoggedValue] = {}
        self.steps, self.collectives = RateMeter(), RateMeter()

    def observe_counter(self, counter: Reading) -> None:
        """Record the contents of the rank's step counter."""
        # The first reading may have the time of the restore, after which the script still has to warm up.
        if self.counter.step not in (UNKNOWN, counter.step):
            self.steps.observe(counter.step_at, counter.step)
        self.counter = counter

    def observe_report(self, now: float, collectives: int | None, metrics: Mapping[str, LoggedValue]) -> None:
        """Record the rank's number of collectives and its metrics, which were received at a monotonic time."""
        self.metrics = metrics
        if collectives is not None:
            self.collectives.observe(now, collectives)


def node_progress(ranks: Sequence[RankProgress]) -> NodeProgress | None:
    """Return the progress of a node, given its running ranks in order, or None if there are none."""
    if not ranks:
        return None
    counter, steps_per_second = ranks[0].counter, ranks[0].steps.per_second
    return NodeProgress(
        step=None if counter.step == UNKNOWN else counter.step,
        step_seconds=1 / steps_per_second if steps_per_second else None,
        snapshot_step=None if counter.snapshot_step == UNKNOWN else counter.snapshot_step,
        collective_rate=ranks[0].collectives.per_second,
        metrics=merge_metrics(rank.metrics for rank in ranks),
    )
