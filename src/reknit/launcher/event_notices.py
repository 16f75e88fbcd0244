"""Prints the events of a run that are relevant to the user of `reknit run`."""

from __future__ import annotations

import time

from reknit._utils.output import Screen
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    Event,
    JobSubmitted,
    LeaseLoopChanged,
    ReductionSelected,
    WorldChanged,
)
from reknit.job.leases.progress import describe_resumed
from reknit.job.status.model import Status

from .progress import (
    WaitingNotices,
    event_line,
    grace_warning,
    mode_line,
)


class EventNotices:
    """Prints a line for each notable event, and suppresses routine and repeated ones.

    Args:
        screen: The launcher's output.
        waiting_notices: Limits how often a wait for nodes is reported.
        grace: Seconds that the workers have to save and exit after a stop signal.
    """

    def __init__(self, screen: Screen, waiting_notices: WaitingNotices, grace: float) -> None:
        self._screen = screen
        self._waiting_notices = waiting_notices
        self._grace = grace
        self._is_leaving = False
        self._last_save_exceeded_grace = False
        self._mode_shown = False
        self._has_seen_workers_start = False

    def mark_leaving(self) -> None:
        """Stop reporting waits for nodes in restart mode, because this node is leaving."""
        self._is_leaving = True

    def on_event(self, event: Event, spec: JobSubmitted, before: Status, after: Status) -> None:
        """Print the notices for an event, given this node's run and the change of the status."""
        if isinstance(event, CheckpointCommitted):
            self._warn_if_save_exceeds_grace(event)
        if not self._mode_shown and after.run == spec.run:
            self._mode_shown = True
            self._screen.note(mode_line(spec))

        if isinstance(event, WorldChanged):
            if self._is_irrelevant_change(event, spec):
                return
            if not self._has_seen_workers_start:
                self._has_seen_workers_start = event.status == "running"
                if spec.max_nodes == 1 and not event.removed and not event.restarts:
                    return  # A single-node job is starting without failures.
        if not _is_routine(event, spec, before, after):
            self._print_event(event, before, after)

    def _is_irrelevant_change(self, event: WorldChanged, spec: JobSubmitted) -> bool:
        if event.generation < spec.generation_base:
            return True  # The change is stale, because it predates the loss of the event log.
        return event.mode == "restart" and bool(event.awaiting) and self._is_leaving

    def _print_event(self, event: Event, before: Status, after: Status) -> None:
        show_wait_reason = False
        if isinstance(event, WorldChanged):
            show_wait_reason = self._waiting_notices.record_if_due(event.awaiting, time.monotonic())
        elif isinstance(event, LeaseLoopChanged):
            message = describe_resumed(before.leases, after.leases)
            if message:
                self._screen.note(message, "yellow")

        line = event_line(
            event, slots=after.slots, show_wait_reason=show_wait_reason, committed=before.committed
        )
        if line is not None:
            self._screen.note(*line)

    def _warn_if_save_exceeds_grace(self, checkpoint: CheckpointCommitted) -> None:
        warning = grace_warning(checkpoint, self._grace)
        if warning is not None and not self._last_save_exceeded_grace:
            self._screen.note(warning, "yellow")
        self._last_save_exceeded_grace = warning is not None


def _is_routine(event: Event, spec: JobSubmitted, before: Status, after: Status) -> bool:
    """Return whether an event is expected or redundant, and need not be printed."""
    match event:
        case CheckpointCommitted():
            # A successful save is reported only if it follows failed ones.
            return not before.saving.failures
        case CheckpointFailed():
            # Another writer may have reported this failure, or it may not be a real failure.
            return after.saving.failures == before.saving.failures
        case ReductionSelected():
            return event.run != spec.run
    return False
