"""Turns `reknit restart` into a planned restart. All functions are pure."""

from __future__ import annotations

from dataclasses import replace

from reknit.events import Event, HistoryChanged, JobRestartRequested
from reknit.services.membership.attempts import Attempts


def apply(attempts: Attempts, event: Event, run: str) -> Attempts:
    """Apply one event. Return the same object if the event has no effect."""
    attempt = attempts.latest
    if attempt is None:
        return attempts

    match event:
        case JobRestartRequested() if event.run == run:
            if not attempt.has_reason_to_stop:
                attempt = replace(attempt, planned_stop_reason=event.reason)
            # The operator may have removed the cause of the earlier failures.
            attempt = replace(attempt, retry_pause=0.0)
            return replace(attempts.without_failures(), latest=attempt)
        case HistoryChanged() if event.run == run and event.request.rollback_to is not None:
            # Progress no longer requires the steps of the abandoned history.
            return replace(attempts, last_steps=None)
    return attempts
