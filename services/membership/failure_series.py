"""Applies the retry policy to the failures of a script.

The first failure is retried immediately, and later ones after growing pauses. The *retry period*
limits how long a job without ``--max-restarts`` keeps retrying. It grows with ``worked_seconds``,
the time that the run has spent on training, because a script that has trained for a long time is
more likely to fail from an outage than from a bug. See docs/design/disturbances.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Set as AbstractSet

from reknit.job.run.retries import retry_pause, retry_period

# The minimum sum of pauses, in seconds, before a job gives up on failures that differ.
_MIN_TOTAL_PAUSE = 10.0
# The longest pause, in seconds, before the last restart that `--max-restarts` permits. It is
# limited because the job is idle for the whole pause, even if the outage ends immediately.
_MAX_LAST_PAUSE = 120.0


@dataclasses.dataclass(frozen=True, slots=True)
class FailureSeries:
    """The failures of the script since the run last made progress.

    Times are on the broker's clock.
    """

    started_at: float
    count: int = 0  # The number of failed attempts.
    total_pause: float = 0.0  # The sum of the seconds passed to `with_pause`.
    nodes: frozenset[str] = frozenset()  # The nodes on which the script has failed.

    def with_failure(self, nodes: AbstractSet[str]) -> FailureSeries:
        """Return the series after one more failed attempt."""
        return dataclasses.replace(self, count=self.count + 1, nodes=self.nodes.union(nodes))

    def with_pause(self, seconds: float) -> FailureSeries:
        """Return the series after a pause has been scheduled, which `is_exhausted` then counts."""
        return dataclasses.replace(self, total_pause=self.total_pause + seconds)

    def is_exhausted(self, now: float, worked_seconds: float, *, repeated: bool) -> bool:
        """Return whether a job without ``--max-restarts`` gives up.

        Args:
            now: The time of the latest failure.
            worked_seconds: The time that the run has spent on training.
            repeated: Whether the last two failures are the same.
        """
        period = retry_period(worked_seconds)
        if repeated and now - self.started_at >= period:
            return True
        # Different failures may be unrelated and far apart, so the time in which the script ran
        # does not count.
        return self.total_pause >= max(period, _MIN_TOTAL_PAUSE)

    def next_pause(self, now: float, worked_seconds: float, *, is_last_restart: bool) -> float:
        """Return the seconds until the next attempt.

        The last permitted restart waits for the rest of the retry period, up to `_MAX_LAST_PAUSE`,
        so that an outage has time to end.
        """
        pause = retry_pause(self.count, worked_seconds)
        # A single failure does not indicate an outage, so it is always retried immediately.
        if is_last_restart and self.count > 1:
            remaining = self.started_at + retry_period(worked_seconds) - now
            return max(pause, min(remaining, _MAX_LAST_PAUSE))
        return pause
