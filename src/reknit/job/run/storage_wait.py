"""Decides how long a job waits for a broker that cannot store events.

A job that still trains is never ended.
"""

from __future__ import annotations

import dataclasses

from reknit.events import AnyHeartbeat, NodeHeartbeat, WorkerHeartbeat

STORAGE_TIMEOUT = 300.0


@dataclasses.dataclass(frozen=True, slots=True)
class StorageWait:
    """The latest sign of training since the broker's storage failed."""

    trained_at: float  # Monotonic time.
    committed: int | None = None  # The latest step of a ring.

    def after(self, heartbeat: AnyHeartbeat, now: float) -> StorageWait:
        """Apply a heartbeat.

        Ranks exit when they need a restart, whereas ring workers only stop to commit steps.
        """
        match heartbeat:
            case NodeHeartbeat() if heartbeat.ranks:
                return StorageWait(now, self.committed)
            case WorkerHeartbeat() if (
                self.committed is None or heartbeat.committed > self.committed
            ):
                return StorageWait(now, heartbeat.committed)
        return self

    def has_expired(self, now: float) -> bool:
        """Return whether the job should give up."""
        return now - self.trained_at >= STORAGE_TIMEOUT
