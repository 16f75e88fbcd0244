"""The phi accrual failure detector, which rates how unlikely a delay of heartbeats is.

phi = -log10(P(a heartbeat still comes)), for intervals that are normally distributed with the mean and deviation of
the last ones (Hayashibara et al. 2004, with Akka's acceptable pause). phi 3: once in a thousand (slow); phi 8: once in
a hundred million (evidence). All times are the listener's own monotonic receive times, never another host's clock, so
a skewed or stepped clock elsewhere means nothing.

A `Window` is one sender's recent intervals; it is immutable: `window = window.heard(now)`; `window.phi(now)`.
"""

from __future__ import annotations

import dataclasses
import math

from reknit.events.heartbeats import INTERVAL

LATE = 2.0  # once in a hundred by chance: enough where the node's neighbours say independently that it does not answer
SLOW = 3.0
EVIDENCE = 8.0
SIZE = 32  # intervals remembered, 8 s at 4 Hz
ENOUGH = 4  # intervals until its own say more than what was expected of it
PAUSE = 0.25  # one lost heartbeat is no news, seconds
LEAST_DEVIATION = 0.15  # seconds; a busy two-core machine delays a thread by as much in good health
MOST = 300.0  # the normal tail is 0 in floating point beyond about this


@dataclasses.dataclass(frozen=True, slots=True)
class Window:
    """Receive times of one sender."""

    last: float  # since when it is silent, seconds, own monotonic clock: its last heartbeat, or a later anchoring
    intervals: tuple[float, ...] = ()  # the newest `SIZE` intervals, seconds
    expected: float = INTERVAL  # mean interval: assumed until there are some of its own
    spoke: float = -math.inf  # when it was really heard last; minus infinity if never

    def heard(self, now: float) -> Window:
        """Return the window with one more heartbeat; one long gap must not make it deaf for the next one."""
        most = 4 * (self.expected if len(self.intervals) < ENOUGH else INTERVAL)
        intervals = (*self.intervals, min(max(0.0, now - self.last), most))[-SIZE:]
        known = len(intervals) >= ENOUGH
        return Window(now, intervals, sum(intervals) / len(intervals) if known else self.expected, now)

    def anchored(self, now: float) -> Window:
        """Return the window as if heard now, without learning the gap (the listener was away, not the sender)."""
        return dataclasses.replace(self, last=now)

    def silence(self, now: float) -> float:
        """Seconds since it was heard last."""
        return max(0.0, now - self.last)

    def phi(self, now: float) -> float:
        """How surprising the present silence is: 0 (not at all) to `MOST`."""
        if self.silence(now) <= PAUSE + self.expected:
            return 0.0  # no surprise whatever the window says; keeps a thousand streams cheap
        if len(self.intervals) >= ENOUGH:
            count = len(self.intervals)
            mean = self.expected
            variance = sum((x - mean) ** 2 for x in self.intervals) / count
        else:
            mean, variance = self.expected, (self.expected / 2) ** 2
        deviation = max(math.sqrt(variance), LEAST_DEVIATION)
        z = (self.silence(now) - mean - PAUSE) / deviation
        tail = 0.5 * math.erfc(z / math.sqrt(2.0))
        return min(MOST, -math.log10(tail)) if tail > 0.0 else MOST
