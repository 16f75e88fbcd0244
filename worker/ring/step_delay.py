"""Measures for how long a copy in the background delays a ring. This module is pure.

The optimizer may wait for the copy, the gradients share its link to the host, and its verification
needs processors. Only the times of the commits show all of these effects.
"""

from __future__ import annotations

import collections
import statistics

_USUAL_STEPS = 9


class StepDelay:
    """Compares the steps during a copy with the median of the latest other ones."""

    def __init__(self) -> None:
        self._usual = collections.deque[float](maxlen=_USUAL_STEPS)
        self._committed_at: float | None = None
        self._excess: float | None = None  # That of the steps so far, during a copy.

    @property
    def is_measuring(self) -> bool:
        """Whether `start` has been called, and `finish` has not."""
        return self._excess is not None

    def start(self, blocked: float) -> None:
        """Start a measurement, which omits the seconds for which the caller has ``blocked``."""
        self._excess = -blocked

    def on_commit(self, now: float) -> None:
        """Record the end of a step."""
        previous, self._committed_at = self._committed_at, now
        if previous is None:
            return
        if self._excess is None:
            self._usual.append(now - previous)
        else:
            self._excess += now - previous - statistics.median(self._usual or [0.0])

    def finish(self, duration: float) -> float:
        """Return the delay. What exceeds the copy's ``duration`` is due to a slow step."""
        assert self._excess is not None
        excess, self._excess = self._excess, None
        return min(max(0.0, excess), duration)
