"""Measures by how much a snapshot delays the training. This module is pure."""

from __future__ import annotations

import collections
import statistics

_USUAL_STEPS = 101  # The number of steps whose median counts as the usual duration.
_DELAYS = 4  # The number of snapshots whose delays are averaged, because steps vary.


class SnapshotCost:
    """Compares the steps during a snapshot's background work with the other steps.

    That work can delay a step in many ways: an optimizer waits for the download, or the script
    shares a core, the GIL or a network link with it. The measurement covers all of them.

    Args:
        earlier: The result of an earlier attempt, if that applies.

    Attributes:
        is_measuring: Whether the latest snapshot may still delay a step.
    """

    def __init__(self, earlier: float = 0.0) -> None:
        self._blocking = collections.deque([earlier] if earlier else [], maxlen=2)
        self._usual: collections.deque[float] = collections.deque(maxlen=_USUAL_STEPS)
        # The durations of the steps that each of the latest snapshots has overlapped.
        self._overlapped: collections.deque[list[float]] = collections.deque(maxlen=_DELAYS)
        self.is_measuring = False

    def record_snapshot(self, blocking_seconds: float, *, is_copying: bool) -> None:
        """Record a snapshot's time on the training thread, and whether its work continues."""
        self._blocking.append(blocking_seconds)
        self.is_measuring = is_copying
        if is_copying:
            self._overlapped.append([])

    def record_step(self, seconds: float, *, is_copying: bool) -> None:
        """Record the time between the ends of two steps, and whether the work continues."""
        if self.is_measuring:
            self._overlapped[-1].append(seconds)
            self.is_measuring = is_copying
        else:
            self._usual.append(seconds)

    def seconds(self, background_seconds: float) -> float:
        """Return the delay of one snapshot, or 0 before the first one.

        It is at least the time on the training thread. ``background_seconds`` limits the rest,
        because an evaluation also makes a step longer. Without a measurement, that limit applies.
        """
        # The shorter of two durations counts, so that one delay cannot set a long interval.
        least = min(self._blocking, default=0.0)
        most = least + background_seconds
        ended = list(self._overlapped)[: -1 if self.is_measuring else None]
        if not self._usual or not ended:
            return most
        usual = statistics.median(self._usual)
        delay = statistics.fmean(sum(steps) - usual * len(steps) for steps in ended)
        return min(max(delay, least), most)
