"""Decides which events of a finished job the broker deletes.

The membership service periodically replays each job's lifecycle events through `apply`:

1. One retention period after the job has ended, `is_due` holds, and the service publishes
   `JobExpired`. All earlier events are then obsolete.
2. After a second period, `JobExpired` itself is obsolete.

See docs/design/event-log.md. All functions are pure.
"""

from __future__ import annotations

import dataclasses

from reknit.events import Event, JobExpired

from . import lifecycle

RETENTION_SECONDS = 14 * 24 * 3600.0  # Seconds for which the broker keeps a finished job.


@dataclasses.dataclass(frozen=True, slots=True)
class JobAge:
    """The result of one replay of a job's lifecycle events."""

    run_state: lifecycle.RunState = dataclasses.field(default_factory=lifecycle.RunState)
    # The time of the latest event on the broker's clock.
    changed_at: float | None = None
    # The sequence number up to which the job's events can be deleted.
    obsolete_through: int | None = None


def apply(age: JobAge, event: Event, seq: int, stored_at: float, now: float) -> JobAge:
    """Return the age of a job after its next event. Both times are on the broker's clock."""
    obsolete_through = age.obsolete_through
    if isinstance(event, JobExpired) and not age.run_state.open:
        # The announcement stays for another period, because a disconnected service has yet to
        # receive it.
        obsolete_through = seq if now - stored_at >= RETENTION_SECONDS else seq - 1
    return JobAge(lifecycle.apply_event(age.run_state, event, seq), stored_at, obsolete_through)


def is_due(age: JobAge, now: float) -> bool:
    """Return whether the latest run has ended, and no run was requested for a whole period."""
    if age.run_state.end is None or age.changed_at is None:
        return False
    return now - age.changed_at >= RETENTION_SECONDS
