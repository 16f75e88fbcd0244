"""Detects a checkpoint whose thread hangs in the file system although the storage works."""

from __future__ import annotations

from collections.abc import Callable

from .pending import PendingCheckpoint
from .writer import Writer


class BlockedOperationWatchdog:
    """Finds blocked checkpoints, which must fail because later ones wait for them.

    A checkpoint is *blocked* if one of its file operations hangs while a new write to the same
    storage succeeds. If that probe fails or hangs too, the storage has an outage, and abandoning
    the checkpoint would not help.

    A blocked thread cannot be interrupted, and keeps its snapshot in memory. To limit that leak,
    detection is suspended after each blocked checkpoint until :meth:`record_success`.

    Each checkpoint has a separate thread in :meth:`wait_until_blocked`. The threads share one flag
    without a lock, so checkpoints that block at the same time may each be reported.

    Args:
        wait_for: Waits for a condition on the checkpoints, and returns False after the timeout.
    """

    def __init__(self, wait_for: Callable[[Callable[[], bool], float], bool]) -> None:
        self._wait_for = wait_for
        self._is_suspended = False

    def record_success(self) -> None:
        """Resume detection, because this process has saved its share of a checkpoint."""
        self._is_suspended = False

    def wait_until_blocked(
        self, pending: PendingCheckpoint, writer: Writer, timeout: float
    ) -> bool:
        """Return True once a checkpoint is blocked, or False once it has ended.

        An operation gets ``timeout`` seconds both before and after ``writer`` probes the storage.
        The second period lets it complete if an outage ended just before the probe. The caller is
        responsible for failing a blocked checkpoint.
        """
        while not pending.has_ended:
            since = pending.busy_since
            # This wait also paces the loop, so it must run even while detection is suspended.
            is_overdue = self._stays_busy(pending, since, timeout)
            if not is_overdue or self._is_suspended:
                continue
            if writer.can_write_chunk() and self._stays_busy(pending, since, timeout):
                self._is_suspended = True
                return True
        return False

    def _stays_busy(self, pending: PendingCheckpoint, since: float | None, timeout: float) -> bool:
        """Wait for the timeout, and return whether the same file operation is still running.

        ``since`` is an earlier value of ``pending.busy_since``. That timestamp changes with each
        operation, and is None while the checkpoint waits for something other than the storage.
        """
        if self._wait_for(lambda: pending.has_ended, timeout):
            return False
        return since is not None and pending.busy_since == since
