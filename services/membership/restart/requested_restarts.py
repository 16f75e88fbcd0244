"""Turns `reknit restart` into a planned restart. All functions are pure."""

from __future__ import annotations

from dataclasses import replace

from reknit.events import Event, HistoryChanged, JobRestartRequested
from reknit.services.membership.state import Attempts


def apply(attempts: Attempts, event: Event, run: str) -> Attempts:
    """Apply one event. Return the same object if the event has no effect."""
    attempt = attempts.latest
    if attempt is None:
        return attempts
    if isinstance(event, JobRestartRequested) and event.run == run:
        if not attempt.has_failed and not attempt.planned:
            attempt = replace(attempt, planned=event.reason)
        # The operator may have removed the cause of the earlier failures.
        attempt = replace(attempt, retry_pause=0.0)
        return replace(
            attempts, latest=attempt, last_signature="", restarts_without_progress=0, series=None
        )
    if (
        isinstance(event, HistoryChanged)
        and event.run == run
        and event.request.rollback_to is not None
    ):
        # Progress no longer requires the steps of the abandoned history.
        return replace(attempts, last_steps=None)
    return attempts
