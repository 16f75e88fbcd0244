"""Combines the counters and metrics of a node's ranks for the agent's heartbeat.

It performs no I/O.
"""

from __future__ import annotations

import collections
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from reknit.events import LoggedValue, NodeProgress, Stall, merge_metrics
from reknit.worker.process.step_counter import UNKNOWN, CounterReading

from .decision.worker_record import MAX_SAMPLE_GAP

# Seconds over which a rate is averaged.
_WINDOW = 10.0
# Seconds after which a program that shows neither steps nor collectives counts as working.
_ASSUMED_SETUP = 60.0


class _Observation(NamedTuple):
    at: float
    value: int


class RateMeter:
    """Measures how fast a counter has recently increased.

    A rate covers at least two observations.
    """

    def __init__(self) -> None:
        self._points: collections.deque[_Observation] = collections.deque()
        self.first_at: float | None = None
        """The time of the first observation."""
        self.changed_at = 0.0
        """The time of the latest observation that had a new value."""

    def observe(self, at: float, count: int) -> None:
        """Record the value of the counter at a monotonic time.

        If it has decreased, the measurement starts again.
        """
        points = self._points
        if self.first_at is None:
            self.first_at = at
        if points and count < points[-1].value:
            points.clear()
        if not points or count != points[-1].value:
            self.changed_at = at
        points.append(_Observation(at, count))
        while len(points) > 2 and at - points[1].at >= _WINDOW:
            points.popleft()

    @property
    def per_second(self) -> float | None:
        """The increase per second, or None if it is not known yet."""
        if not self._points:
            return None
        first = self._points[0]
        last = self._points[-1]
        if last.at <= first.at:
            return None
        return (last.value - first.value) / (last.at - first.at)


class RankProgress:
    """The step rate, metrics and idle time of one rank process.

    There are two sources. A script that uses `reknit.State` writes its step to a shared counter,
    which the agent passes to `observe_counter`. The rank's periodic reports, which contain its
    number of collectives even without `State`, go to `observe_report`.

    For each heartbeat, call `observe_counter` before `observe_idle_time`, so that a step that has
    just ended counts as activity. Call `worked_seconds` after the rank has exited.
    """

    def __init__(self) -> None:
        self.counter = CounterReading()
        self.metrics: Mapping[str, LoggedValue] = {}
        self.steps = RateMeter()
        self.collectives = RateMeter()
        # When the script entered `state.loop()`; None outside the loop.
        self._loop_started_at: float | None = None
        # When `observe_idle_time` last updated `_idle_seconds`.
        self._checked_at = 0.0
        # The time for which the agent has seen the rank idle without interruption.
        self._idle_seconds = 0.0

    def observe_counter(self, counter: CounterReading) -> None:
        """Record the contents of the rank's step counter."""
        # Only a change from a known step is timed. The first reading may date from the restore,
        # so the rate would include the script's warm-up.
        if self.counter.step not in (UNKNOWN, counter.step):
            self.steps.observe(counter.step_at, counter.step)
        self.counter = counter

    def observe_report(
        self, now: float, collectives: int | None, metrics: Mapping[str, LoggedValue]
    ) -> None:
        """Record the rank's number of collectives and its metrics at a monotonic time."""
        self.metrics = metrics
        if collectives is not None:
            self.collectives.observe(now, collectives)

    def observe_looping(self, now: float, *, looping: bool) -> None:
        """Record whether the script is in ``state.loop()``."""
        if not looping:
            self._loop_started_at = None
        elif self._loop_started_at is None:
            self._loop_started_at = now

    def worked_seconds(self, lifetime: float) -> float:
        """Return how much of its lifetime the rank has spent training, not starting or hanging."""
        uses_state = self.counter.step != UNKNOWN
        meter = self.steps if uses_state else self.collectives
        if meter.first_at is not None:
            return meter.changed_at - meter.first_at
        if uses_state:
            return 0.0
        return max(0.0, lifetime - _ASSUMED_SETUP)

    def observe_idle_time(
        self, stall: Stall | None, now: float, stall_after: float
    ) -> Stall | None:
        """Update the rank's idle time, and return the stall to report in its heartbeat.

        A rank is idle while it is in ``state.loop()``, is not saving, and neither completes a step
        nor starts a collective. The time for which the whole node is suspended does not count.

        ``stall`` is the rank's own report, if any. It is returned unchanged until the rank has been
        idle for ``stall_after`` seconds. From then on, the result includes the idle time, even if
        the rank cannot report a stall itself, as when it hangs while holding the GIL.
        """
        if self._loop_started_at is None or self.counter.is_saving:
            self._idle_seconds = 0.0
            return stall

        idle = self._advance_idle_time(now, self._loop_started_at)
        if idle < stall_after:
            return stall

        if stall is None:
            stall = Stall(seconds=idle)
        first_step = self.counter.step_at < self._loop_started_at
        return msgspec.structs.replace(stall, idle_seconds=idle, first_step=first_step)

    def _advance_idle_time(self, now: float, loop_started_at: float) -> float:
        active_at = max(loop_started_at, self.counter.step_at, self.collectives.changed_at)
        # After the node was suspended for an hour, only `MAX_SAMPLE_GAP` of that hour is added.
        observed = min(now - self._checked_at, MAX_SAMPLE_GAP)
        # Any activity of the rank restarts the count.
        idle = min(now - active_at, self._idle_seconds + observed)
        self._idle_seconds = idle
        self._checked_at = now
        return idle


def node_progress(ranks: Sequence[RankProgress]) -> NodeProgress | None:
    """Return the progress of a node, given its running ranks in order, if there are any."""
    if not ranks:
        return None
    counter = ranks[0].counter
    steps_per_second = ranks[0].steps.per_second
    step_seconds = 1 / steps_per_second if steps_per_second else None
    return NodeProgress(
        step=_known_step(counter.step),
        step_seconds=step_seconds,
        snapshot_step=_known_step(counter.snapshot_step),
        collective_rate=ranks[0].collectives.per_second,
        metrics=merge_metrics(rank.metrics for rank in ranks),
    )


def _known_step(step: int) -> int | None:
    return None if step == UNKNOWN else step
