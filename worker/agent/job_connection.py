"""The agent's connection to its job's event log."""

from __future__ import annotations

from collections.abc import Callable

from reknit.bus.bus import Bus, Received
from reknit.config.child_process_env import AgentContext
from reknit.events import AnyHeartbeat, Event, JobSubmitted, NodeHeartbeat, WorldChanged

from .decision.actions import Post
from .registration import NodeRegistration
from .tracing import TracingPublisher

_FLUSH_SECONDS = 5.0


class JobConnection:
    """Sends the agent's events and heartbeats, and tracks the run that the event log describes.

    A broker that has lost its data starts a new event log. This class sends nothing to that log
    until a resubmission of the run has made the node register with it.

    Attributes:
        bus: The connection to the broker, or None until `connect` has returned.
        spec: The run's submission, once it has been received.
        world: The run's latest membership, if any.
    """

    def __init__(self, context: AgentContext, registration: NodeRegistration) -> None:
        self.bus: Bus | None = None
        self.spec: JobSubmitted | None = None
        self.world: WorldChanged | None = None
        self.registration = registration
        self.publisher = TracingPublisher(context.node, context.run)
        self._context = context
        self._subscribed_workers: set[str] = set()

    async def connect(self) -> Bus:
        """Connect to the broker, without registering the node."""
        bus = await Bus.connect(self._context.endpoint, source=f"agent/{self._context.node}")
        self.bus = bus
        return bus

    def on_event(self, received: Received) -> None:
        """Register again if the run was resubmitted, and update `spec` and `world`."""
        assert self.bus is not None
        self.registration.on_event(self.bus, received)
        self._track_run(received.event)

    def _track_run(self, event: Event) -> None:
        """Keep the run's submission and its latest membership."""
        match event:
            case JobSubmitted(run=self._context.run):
                self.spec = event
            case WorldChanged(run=self._context.run):
                if self.world is None or event.generation >= self.world.generation:
                    self.world = event

    def post(self, action: Post) -> None:
        """Publish an event, or drop it if this agent is not registered with the current log."""
        assert self.bus is not None
        if self.registration.is_registered_with(self.bus.event_log_id):
            self.publisher.post(self.bus, self._context.job, action)

    async def send_heartbeat(self, bus: Bus, heartbeat: NodeHeartbeat) -> None:
        """Send a heartbeat, or drop it if this agent is not registered with the current log."""
        # A log that has not continued this run may have a different node with the same name.
        if self.registration.is_registered_with(bus.event_log_id):
            await bus.send_heartbeat(self._context.job, heartbeat)

    async def subscribe_heartbeats(
        self, worker: str, on_heartbeat: Callable[[str, AnyHeartbeat], None]
    ) -> None:
        """Subscribe to the heartbeats of one worker on this node."""
        if worker not in self._subscribed_workers and self.bus is not None:
            self._subscribed_workers.add(worker)
            await self.bus.subscribe_heartbeats(on_heartbeat, job=self._context.job, member=worker)

    async def flush(self, report: Callable[[str], None]) -> None:
        """Wait for the queued events to be published, and report any that remain."""
        if self.bus is not None and not await self.bus.flush(_FLUSH_SECONDS):
            report(
                f"the broker is unavailable: {self.bus.unsent} events of this node were not "
                "published"
            )

    async def close(self) -> None:
        """Disconnect from the broker."""
        if self.bus is not None:
            await self.bus.close()
