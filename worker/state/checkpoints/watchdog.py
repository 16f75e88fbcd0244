"""Detects a checkpoint whose thread hangs in the file system although the storage works."""

from __future__ import annotations

from collections.abc import Callable

from .pending import PendingCheckpoint
from .writer import Writer


class BlockedOperationWatchdog:
    """Finds blocked checkpoints, which must fail because later ones wait for them.

    A blocked thread keeps its snapshot in memory, so a second checkpoint is only reported after
    one has succeeded.

    Args:
        wait_for: Waits for a condition on the checkpoints, and returns False after the timeout.
    """

    def __init__(self, wait_for: Callable[[Callable[[], bool], float], bool]) -> None:
        self._wait_for = wait_for
        # Whether a blocked operation has failed a checkpoint since the latest success.
        self._was_blocked = False

    def record_success(self) -> None:
        """Allow the next blocked checkpoint to be reported."""
        self._was_blocked = False

    def wait_until_blocked(
        self, pending: PendingCheckpoint, writer: Writer, timeout: float
    ) -> bool:
        """Return True once a checkpoint is blocked, or False once it has ended.

        An operation gets ``timeout`` seconds both before and after ``writer`` probes the storage.
        """
        while not pending.has_ended:
            since = pending.busy_since
            if not self._stays_busy(pending, since, timeout) or self._was_blocked:
                continue
            if writer.can_write_chunk() and self._stays_busy(pending, since, timeout):
                self._was_blocked = True
                return True
        return False

    def _stays_busy(self, pending: PendingCheckpoint, since: float | None, timeout: float) -> bool:
        """Wait for the timeout, and return whether the operation from ``since`` still runs."""
        if self._wait_for(lambda: pending.has_ended, timeout):
            return False
        return since is not None and pending.busy_since == since
