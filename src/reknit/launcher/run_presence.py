"""Shows competing `reknit run` commands that this node's run is still alive.

A command that uses the same broker pings the run's launchers. A command that shares only the
checkpoint directory reads their leases, which `term_lease` describes.
"""

from __future__ import annotations

from collections.abc import Callable

from reknit.bus.bus import Bus
from reknit.deploy.control_plane import Notify
from reknit.deploy.service_health import ACTIVE_RUN, run_service
from reknit.events import (
    CheckpointFailed,
    Event,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    RunEndRequested,
)
from reknit.job.run.terms import SUPERSEDED, LeaseState

from .observer import RunObserver
from .run_spec import LaunchSpec
from .stop_causes import StopCauses
from .term_lease import RunView, TermLease


class RunPresence:
    """Replies to pings, and keeps the lease up to date with this node's state.

    Args:
        current_run: Returns the ID of the run that this node has entered.
        is_leaving: Returns whether this node must stop, or its run has finished.

    Attributes:
        lease: The result of the latest `start_lease`, which the caller must release.
    """

    def __init__(
        self,
        job: str,
        observer: RunObserver,
        stop_causes: StopCauses,
        *,
        current_run: Callable[[], str],
        is_leaving: Callable[[], bool],
        notify: Notify,
    ) -> None:
        self.lease: TermLease | None = None
        self._job = job
        self._observer = observer
        self._stop_causes = stop_causes
        self._current_run = current_run
        self._is_leaving = is_leaving
        self._notify = notify
        self._has_job_handlers = False

    async def register_handlers(self, bus: Bus, node: str) -> None:
        """Reply to pings for this run, and update the lease when the connection is lost."""
        await bus.serve(run_service(self._job), node, self._reply_with_run)
        if not self._has_job_handlers:  # These registrations also apply to any later run.
            self._has_job_handlers = True
            await bus.serve(run_service(self._job), ACTIVE_RUN, self._reply_with_run)
            bus.add_connection_lost_callback(self.renew_lease)

    def start_lease(self, bus: Bus, launch: LaunchSpec, node: str, broker_key: str) -> TermLease:
        """Start to claim the term of the current run in the background."""

        def observe() -> RunView:
            return RunView(self._observer.spec, self._observer.event_log, self._lease_state(bus))

        self.lease = TermLease(
            launch,
            node,
            broker_key,
            observe=observe,
            on_superseded=lambda: self._request_end(bus),
            notify=self._notify,
        )
        return self.lease

    def renew_lease(self) -> None:
        """Renew the lease early, if there is one."""
        if self.lease is not None:
            self.lease.renew_now()

    def on_event(self, event: Event) -> None:
        """Renew the lease after an event that may indicate a change of its term or its state."""
        lease_events = (JobSubmitted, JobFinished, JobStopRequested, CheckpointFailed)
        if self._observer.is_live and isinstance(event, lease_events):
            self.renew_lease()

    def _lease_state(self, bus: Bus) -> LeaseState:
        if self._is_leaving() or self._observer.status.stop_reason:
            return "stopping"
        if self._is_connected_to_run(bus):
            return "running"
        return "disconnected"

    def _is_connected_to_run(self, bus: Bus) -> bool:
        """Return whether the bus is connected to the event log that has opened this node's run."""
        return bus.connected and bus.event_log_id == self._observer.event_log

    def _request_end(self, bus: Bus) -> None:
        """Request the end of a superseded run, from the event log that controlled its term."""
        if self._is_connected_to_run(bus) and not self._observer.run_finished.is_set():
            request = RunEndRequested(
                run=self._current_run(), outcome="failed", reason=SUPERSEDED, superseded=True
            )
            bus.post(self._job, request, id=f"superseded/{request.run}")

    async def _reply_with_run(self, _request: bytes) -> bytes:
        """Reply to a ping with the run's ID, or with no data if this node will not continue it."""
        # A signal stops the ranks of all nodes in restart mode, whereas a ring keeps training.
        is_abandoning = bool(self._stop_causes.signals) and self._observer.status.mode != "ring"
        if is_abandoning or self._observer.status.finished is not None:
            return b""
        return self._current_run().encode()
