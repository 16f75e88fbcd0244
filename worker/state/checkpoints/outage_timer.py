"""Measures for how long the storage has made no progress."""

from __future__ import annotations

import time
from collections.abc import Callable

from reknit.worker.state import schedule

from .writer import MAX_OBJECT_BYTES

# Seconds that an upload may take. The limit is high, because an upload shows no progress until it
# is complete, and all writers may share one link.
_UPLOAD_TIMEOUT = 3600.0


class OutageTimer:
    """Distinguishes an outage of the storage from slow or throttled uploads.

    The storage counts as unavailable after ``schedule.OUTAGE_TIMEOUT`` seconds without progress, or
    after the longer ``_UPLOAD_TIMEOUT`` while an upload may be running. A rate limit extends both
    by the time for which it can delay one upload.

    Any thread may use the timer without a lock, because its only mutable state is one timestamp.

    Args:
        upload_limit: This process's rate limit in bytes per second, or 0 if it has none.
        may_be_uploading: Returns whether an upload can explain a lack of progress.

    Attributes:
        progress_at: The monotonic time of the latest :meth:`reset`.
    """

    def __init__(self, upload_limit: float, may_be_uploading: Callable[[], bool]) -> None:
        self._may_be_uploading = may_be_uploading
        self.progress_at = time.monotonic()
        # The seconds for which the rate limit can delay one upload.
        self._throttle_seconds = MAX_OBJECT_BYTES / upload_limit if upload_limit else 0.0

    def reset(self) -> None:
        """Restart the timer, because an operation has completed or a new wait starts."""
        self.progress_at = time.monotonic()

    def upload_allowance(self) -> float:
        """Return the seconds without progress that slow or throttled uploads can explain."""
        if not self._may_be_uploading():
            return self._throttle_seconds
        # The allowance is added to `OUTAGE_TIMEOUT`, so an upload gets `_UPLOAD_TIMEOUT` in total.
        return self._throttle_seconds + _UPLOAD_TIMEOUT - schedule.OUTAGE_TIMEOUT

    def seconds_until_outage(self) -> float:
        """Return the seconds until the storage counts as unavailable, unless it makes progress.

        The result is zero or negative during an outage.
        """
        deadline = self.progress_at + self.upload_allowance() + schedule.OUTAGE_TIMEOUT
        return deadline - time.monotonic()
