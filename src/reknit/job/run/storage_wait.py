"""Decides how long a job waits for a broker that cannot store events.

A job that still trains is never ended.
"""

from __future__ import annotations

import dataclasses

from reknit.events import AnyHeartbeat, NodeHeartbeat, WorkerHeartbeat

STORAGE_TIMEOUT = 300.0  # Seconds without a sign of training after which the job gives up.


@dataclasses.dataclass(frozen=True, slots=True)
class StorageWait:
    """The latest sign of training since the broker's storage failed."""

    trained_at: float  # Monotonic time.
    committed: int | None = None  # The latest step of a ring.

    def after(self, heartbeat: AnyHeartbeat, now: float) -> StorageWait:
        """Return the state after a heartbeat, which restarts the timeout if it shows training.

        In restart mode, any running rank counts, because ranks exit when they need a restart. Ring
        workers stay alive while they wait, so only a newly committed step counts for them.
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
