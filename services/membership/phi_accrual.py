"""The phi accrual failure detector, which rates how unlikely a delay of heartbeats is.

phi = -log10(P(a heartbeat arrives later than now)), assuming normally distributed intervals with
the mean and standard deviation of the recent ones (Hayashibara et al., 2004, with Akka's acceptable
heartbeat pause). phi 3 corresponds to a probability of 1e-3, and phi 8 to 1e-8. All times come from
the receiver's monotonic clock, so clock skew between hosts has no effect.
"""

from __future__ import annotations

import dataclasses
import math

from reknit.events.heartbeats import INTERVAL

# Threshold at which late heartbeats corroborate independent gossip reports.
LATE_PHI = 2.0
# Threshold at which a suspected worker delays the eviction of other workers.
SLOW_PHI = 3.0
# Threshold at which missed heartbeats are evidence of a failure.
UNRESPONSIVE_PHI = 8.0
# Number of intervals in a window: 8 s at 4 Hz.
WINDOW_SIZE = 32
# Number of intervals after which the measured statistics replace the initial estimate.
MIN_SAMPLES = 4
# Acceptable pause in seconds, which tolerates one lost heartbeat.
ACCEPTABLE_PAUSE = 0.25
# Seconds. A busy but healthy two-core machine can delay a thread by this much.
MIN_DEVIATION = 0.15
# Upper bound of phi. The normal tail underflows to 0 at about this value.
MAX_PHI = 300.0
# The longest gap that is recorded, as a multiple of the nominal interval.
_MAX_GAP = 4


@dataclasses.dataclass(frozen=True, slots=True)
class Window:
    """The recent heartbeat intervals of one sender.

    Immutable; times are local monotonic seconds.

    Attributes:
        last: Start of the current timeout: the latest heartbeat, or a later call of
            `restart_timeout`.
        intervals: The latest `WINDOW_SIZE` intervals.
        expected: Mean interval; an estimate until enough intervals have been measured.
        last_received: Time of the latest actual heartbeat.
    """

    last: float
    intervals: tuple[float, ...] = ()
    expected: float = INTERVAL
    last_received: float = -math.inf

    def with_heartbeat(self, now: float) -> Window:
        """Return a copy of the window that includes a heartbeat received at `now`.

        Long gaps are capped so that they do not mask the next failure.
        """
        nominal = self.expected if len(self.intervals) < MIN_SAMPLES else INTERVAL
        gap = min(self.silence(now), _MAX_GAP * nominal)
        intervals = (*self.intervals, gap)[-WINDOW_SIZE:]

        expected = self.expected
        if len(intervals) >= MIN_SAMPLES:
            expected = sum(intervals) / len(intervals)
        return Window(last=now, intervals=intervals, expected=expected, last_received=now)

    def restart_timeout(self, now: float) -> Window:
        """Return a copy whose timeout restarts at `now`, without recording an interval.

        This is used after an outage of the receiver, for which the sender is not at fault.
        """
        return dataclasses.replace(self, last=now)

    def silence(self, now: float) -> float:
        """Return the seconds since the latest heartbeat or restart of the timeout."""
        return max(0.0, now - self.last)

    def phi(self, now: float) -> float:
        """Return how strongly the missing heartbeats suggest a failure, from 0 to `MAX_PHI`."""
        if self.silence(now) <= ACCEPTABLE_PAUSE + self.expected:
            return 0.0  # This fast path keeps the check cheap with thousands of senders.

        deviation = max(math.sqrt(self._variance()), MIN_DEVIATION)
        z_score = (self.silence(now) - self.expected - ACCEPTABLE_PAUSE) / deviation
        tail = 0.5 * math.erfc(z_score / math.sqrt(2.0))
        if tail <= 0.0:
            return MAX_PHI
        return min(MAX_PHI, -math.log10(tail))

    def _variance(self) -> float:
        if len(self.intervals) < MIN_SAMPLES:
            return (self.expected / 2) ** 2
        squared_errors = sum((interval - self.expected) ** 2 for interval in self.intervals)
        return squared_errors / len(self.intervals)
