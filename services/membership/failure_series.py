"""Decides how long a job pauses between the failures of its script, and when it gives up."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from reknit.job.run.retries import retry_pause, retry_period

# The minimum sum of pauses, in seconds, before a job gives up on failures that differ.
_MIN_TOTAL_PAUSE = 10.0
# The longest pause before the last restart that `--max-restarts` permits. It is limited because the
# job is idle for the whole pause, even if the outage ends immediately.
_MAX_LAST_PAUSE = 120.0


class FailureSeries(Struct):
    """The script's failures since the last progress, in either mode.

    The *retry period* limits how long a job without ``--max-restarts`` retries. It grows with the
    seconds that the run has `worked`, because a script that has trained for a long time is more
    likely to fail from an outage than from a bug. See docs/design/restart-mode.md.
    """

    started_at: float
    count: int = 0
    total_pause: float = 0.0

    def with_failure(self) -> FailureSeries:
        """Return a copy with one more failed attempt."""
        return replace(self, count=self.count + 1)

    def is_exhausted(self, now: float, worked: float, *, repeated: bool) -> bool:
        """Return whether to give up. `repeated` means that the last two failures are the same."""
        period = retry_period(worked)
        if repeated and now - self.started_at >= period:
            return True
        # Different failures may be unrelated and far apart, so only the pauses count.
        return self.total_pause >= max(period, _MIN_TOTAL_PAUSE)

    def next_pause(self, now: float, worked: float, *, is_last_restart: bool) -> float:
        """Return the seconds until the next attempt."""
        pause = retry_pause(self.count, worked)
        # The last restart gives an outage time to end. A single failure indicates no outage.
        if is_last_restart and self.count > 1:
            remaining = self.started_at + retry_period(worked) - now
            return max(pause, min(remaining, _MAX_LAST_PAUSE))
        return pause
