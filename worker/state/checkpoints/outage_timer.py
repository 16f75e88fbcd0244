"""Measures for how long the storage has made no progress."""

from __future__ import annotations

import time
from collections.abc import Callable

from reknit.worker.state import schedule

# Seconds that an upload may take. The limit is high, because an upload shows no progress until it
# is complete, and all writers may share one link.
_UPLOAD_TIMEOUT = 3600.0


class OutageTimer:
    """Distinguishes an outage of the storage from slow uploads.

    The storage counts as unavailable after ``schedule.OUTAGE_TIMEOUT`` seconds without progress, or
    after the longer ``_UPLOAD_TIMEOUT`` while an upload may be running.

    Any thread may use the timer without a lock, because its only mutable state is one timestamp.

    Args:
        may_be_uploading: Returns whether an upload can explain a lack of progress.

    Attributes:
        progress_at: The monotonic time of the latest :meth:`reset`.
    """

    def __init__(self, may_be_uploading: Callable[[], bool]) -> None:
        self._may_be_uploading = may_be_uploading
        self.progress_at = time.monotonic()

    def reset(self) -> None:
        """Restart the timer, because an operation has completed or a new wait starts."""
        self.progress_at = time.monotonic()

    def upload_allowance(self) -> float:
        """Return the seconds without progress that slow uploads can explain."""
        if not self._may_be_uploading():
            return 0.0
        # The allowance is added to `OUTAGE_TIMEOUT`, so an upload gets `_UPLOAD_TIMEOUT` in total.
        return _UPLOAD_TIMEOUT - schedule.OUTAGE_TIMEOUT

    def seconds_until_outage(self) -> float:
        """Return the seconds until the storage counts as unavailable, unless it makes progress.

        The result is zero or negative during an outage.
        """
        deadline = self.progress_at + self.upload_allowance() + schedule.OUTAGE_TIMEOUT
        return deadline - time.monotonic()
