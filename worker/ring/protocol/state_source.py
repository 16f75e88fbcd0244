"""Tracks what a worker owes to the joining workers that obtain the training state from it."""

from __future__ import annotations

from . import events as ev
from .tasks import CopyRequest

RECONNECT_GRACE = 10.0
"""Seconds for which a joining worker still counts as syncing after its catch-up stream was
interrupted.
"""


class StateSource:
    """The open requests for a copy of this worker's state, and its catch-up streams.

    A request is answered in place: this class sets its `copy` or `error` and removes it from
    `requests`. The server thread that created the request waits for those fields.
    """

    def __init__(self) -> None:
        self.requests: list[CopyRequest] = []
        # The latest total from `Observations`. An increase means a new interruption.
        self._interrupted_streams = 0
        # A joining worker may reconnect until both this time and this step have passed.
        self._reconnect_deadline: tuple[float, int] | None = None

    def is_copy_due(self, step: int) -> bool:
        """Return whether the training thread must copy its state before `step`."""
        return any(not request.started and step >= request.min_step for request in self.requests)

    def observe(self, observed: ev.Observations, now: float, step: int) -> None:
        """Start the period in which a worker may reconnect, if a stream was newly interrupted."""
        if observed.interrupted_streams > self._interrupted_streams:
            self._interrupted_streams = observed.interrupted_streams
            # The period includes the next step, because one step may outlast the grace period.
            self._reconnect_deadline = now + RECONNECT_GRACE, step + 1

    def is_needed(self, observed: ev.Observations, now: float, step: int) -> bool:
        """Return whether a joining worker is catching up from this worker, or may reconnect."""
        if observed.open_streams > 0:
            return True
        if self._reconnect_deadline is None:
            return False
        last_time, last_step = self._reconnect_deadline
        return now < last_time or step <= last_step

    def on_copy_requested(self, event: ev.CopyRequested) -> None:
        """Add a request."""
        self.requests.append(event.request)

    def on_copy_request_withdrawn(self, event: ev.CopyRequestWithdrawn) -> None:
        """Remove a request."""
        self.requests = [request for request in self.requests if request is not event.request]

    def on_copy_started(self, event: ev.CopyStarted) -> None:
        """Mark the requests that the copy in progress will answer."""
        for request in self.requests:
            if event.step >= request.min_step:
                request.started = True

    def on_copy_finished(self, event: ev.CopyFinished) -> None:
        """Answer the requests for which the copy is recent enough."""
        for request in self.requests:
            if event.copy.step >= request.min_step:
                request.copy = event.copy
        self.requests = [request for request in self.requests if request.copy is None]

    def on_copy_failed(self, event: ev.CopyFailed) -> None:
        """Answer the requests that waited for the copy with its error, which is never empty."""
        for request in self.requests:
            if request.started:
                request.error = event.error
                request.permanent = event.permanent
        self.requests = [request for request in self.requests if not request.error]
