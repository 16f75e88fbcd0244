"""Displays the progress and the notices of a run in the output of `reknit run`."""

from __future__ import annotations

from reknit._utils.output import Screen
from reknit.bus.bus import Bus
from reknit.deploy.control_plane import ControlPlane
from reknit.events import (
    Event,
    StepsCommitted,
)
from reknit.job.status.model import Status

from .displays import DashboardDisplay, RestartProgressDisplay, RingProgressDisplay
from .event_notices import EventNotices
from .observer import RunObserver
from .progress import (
    WaitingNotices,
)

# In jobs with up to this many workers, each launcher subscribes to all heartbeats.
_SMALL_JOB_WORKERS = 64


class RunDisplay:
    """Displays the status that a `RunObserver` maintains.

    While the agent runs, the launcher calls `show` and `subscribe_heartbeats` periodically.
    """

    def __init__(
        self, observer: RunObserver, screen: Screen, plane: ControlPlane, grace: float
    ) -> None:
        self._observer = observer
        self._subscribed_members: set[str] = set()

        waiting_notices = WaitingNotices()
        self._notices = EventNotices(screen, waiting_notices, grace)
        self._ring_progress = RingProgressDisplay(screen, waiting_notices)
        self._restart_progress = RestartProgressDisplay(screen, lambda: self._observer.status)
        self._dashboard = DashboardDisplay(screen, plane)

    def mark_leaving(self) -> None:
        """Record that this node has received a stop signal, and waits for no other node."""
        self._notices.mark_leaving()

    def on_event(self, event: Event, before: Status) -> None:
        """Print a new event if it is relevant to the user. `before` is the preceding status."""
        if isinstance(event, StepsCommitted):
            self._ring_progress.on_steps_committed()
        self._notices.on_event(event, self._observer.spec, before, self._observer.status)

    async def subscribe_heartbeats(self, bus: Bus) -> None:
        """Subscribe to heartbeats.

        In a large job, subscribe only to this node's workers, to limit the message rate.
        """
        if self._observer.spec.mode != "ring":
            await self._restart_progress.update_subscription(
                bus, self._observer.status.job, self._observer.node
            )
            return

        if self._observer.spec.max_nodes * self._observer.spec.nproc_per_node <= _SMALL_JOB_WORKERS:
            members = {"*"}
        else:
            workers = self._observer.status.workers.values()
            members = {worker.worker for worker in workers if worker.node == self._observer.node}
        for member in members - self._subscribed_members:
            self._subscribed_members.add(member)
            await bus.subscribe_heartbeats(
                self._observer.on_heartbeat, job=self._observer.status.job, member=member
            )

    def show(self) -> None:
        """Show the dashboard's URL and a ring's progress. Restart mode prints on heartbeats."""
        self._dashboard.show()
        self._ring_progress.show(self._observer.status)
