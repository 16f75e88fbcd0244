"""Applies the retry policy to the failures of a script. See docs/design/disturbances.md."""

from __future__ import annotations

import dataclasses
from collections.abc import Set as AbstractSet

from reknit.job.run.retries import retry_pause, retry_period

# Seconds. Even a run that has not worked retries a few failures if they differ.
_MIN_TOTAL_PAUSE = 10.0
# Seconds. The job is idle for the whole pause, even if the outage ends immediately.
_MAX_LAST_PAUSE = 120.0


@dataclasses.dataclass(frozen=True, slots=True)
class FailureSeries:
    """The failures of the script since the run last made progress.

    Times are on the broker's clock.
    """

    started_at: float
    count: int = 0
    total_pause: float = 0.0
    nodes: frozenset[str] = frozenset()  # The nodes on which the script has failed.

    def with_failure(self, nodes: AbstractSet[str]) -> FailureSeries:
        """Return the series after one more failed attempt."""
        return dataclasses.replace(self, count=self.count + 1, nodes=self.nodes.union(nodes))

    def is_exhausted(self, now: float, worked: float, *, repeated: bool) -> bool:
        """Return whether a job without ``--max-restarts`` gives up.

        Args:
            now: The time of the latest failure.
            worked: The seconds for which the run has worked.
            repeated: Whether the last two failures are the same.
        """
        period = retry_period(worked)
        if repeated and now - self.started_at >= period:
            return True
        # Different failures may be unrelated and far apart, so the time in which the script ran
        # does not count.
        return self.total_pause >= max(period, _MIN_TOTAL_PAUSE)

    def next_pause(self, now: float, worked: float, *, is_last_restart: bool) -> float:
        """Return the seconds until the next attempt.

        The last one that is permitted waits longer.
        """
        pause = retry_pause(self.count, worked)
        if is_last_restart and self.count > 1:
            remaining = self.started_at + retry_period(worked) - now
            return max(pause, min(remaining, _MAX_LAST_PAUSE))
        return pause
