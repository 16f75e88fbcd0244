"""The node's registration with the job's event log, and with each log that replaces a lost one."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import suppress

import msgspec

from reknit._utils.errors import ControlPlaneUnreachable, UsageError
from reknit.bus.bus import Bus, Received
from reknit.config.child_process_env import AgentContext
from reknit.events import AgentJoined, Event, JobSubmitted, NodeHeartbeat, WorldChanged

from .decision.inputs import Input, Registered, RegistrationSent
from .guard import LastWill
from .output import Console
from .tracing import Tracer

_OWNER_TIMEOUT = 2.0  # Seconds without a reply after which a node name is considered free.
_OWNER_POLL_SECONDS = 0.1
_FLUSH_SECONDS = 5.0
# A new log restarts the sequence numbers, but raises the run's generation base by at least
# `GENERATIONS_PER_LOG`. With this shift, gossip epochs increase across logs of 65 billion events.
_EPOCH_BASE_SHIFT = 16


class _Owner(msgspec.Struct):
    """The reply of an agent that is using a node name."""

    who: str
    leaving: bool


class Connection:
    """Exchanges events and heartbeats only with the log of the node's latest registration.

    A broker that has lost its data starts a new log, which may have a different node with the same
    name. This node registers there only when its run is resubmitted.

    Attributes:
        event_log: The ID of the log of the latest registration.
        joined_seq: The position in that log after which events concern this agent, or 0.
        world: The run's latest membership.
    """

    bus: Bus  # `connect` sets it.
    spec: JobSubmitted  # The run's submission, which precedes its memberships in the log.

    def __init__(self, context: AgentContext, will: LastWill, console: Console) -> None:
        self.tracer = Tracer(context.node, context.run)
        self.event_log = ""
        self.joined_seq = 0
        self.world: WorldChanged | None = None
        self._context = context
        self._will = will
        self._console = console
        self._has_connected = False

    async def connect(self, is_leaving: Callable[[], bool]) -> None:
        """Connect, wait until no agent uses the node's name, and defend it against later agents.

        An agent that sends no valid reply loses the name, and leaves when it sees the new
        `node.joined`. This raises `UsageError` if the owner replies and is not shutting down.
        """
        job, node = self._context.job, self._context.node
        self.bus = await Bus.connect(self._context.endpoint, source=f"agent/{node}")
        self._has_connected = True
        service = f"agent-{job}"
        has_waited = False
        with suppress(ControlPlaneUnreachable, msgspec.MsgspecError):
            while data := await self.bus.request_once(service, node, timeout=_OWNER_TIMEOUT):
                owner = msgspec.json.decode(data, type=_Owner)
                if not owner.leaving:
                    raise UsageError(
                        f"node {node!r} has already joined job {job!r}: {owner.who}",
                        hint="choose a different name with --node, or stop the other agent first",
                    )
                if not has_waited:
                    has_waited = True
                    self._console.report(f"waiting for {owner.who} to shut down")
                await asyncio.sleep(_OWNER_POLL_SECONDS)

        async def reply(_request: bytes) -> bytes:
            who = f"agent pid {os.getpid()} on {socket.gethostname()} ({self._context.host})"
            return msgspec.json.encode(_Owner(who, is_leaving()))

        await self.bus.serve(service, node, reply)

    async def register(self, gossip_address: str, liveness_address: str, capacity: int) -> Input:
        """Publish the first `node.joined`, and return the input that reports its position."""
        context, bus = self._context, self.bus
        self.event_log = bus.event_log_id
        # Events that were queued for a lost log must not be published to its replacement.
        bus.add_new_log_callback(bus.discard_unsent)
        self._joined = AgentJoined(
            node=context.node,
            run=context.run,
            host=context.host,
            pid=os.getpid(),
            nproc=context.nproc,
            client_id=bus.client_id,
            labels=context.labels,
            gossip_address=gossip_address,
            liveness_address=liveness_address,
            identity=context.identity,
            capacity=capacity,
        )
        self.joined_seq = await bus.publish(context.job, self._joined)
        self._will.enable(self.joined_seq)
        return RegistrationSent(self.joined_seq)

    async def gossip_epoch(self) -> int:
        """Return a number above that of the node's earlier agents, in any log."""
        match await self.bus.last(self._context.job, JobSubmitted):
            case Received(event=JobSubmitted(generation_base=base)):
                return (base << _EPOCH_BASE_SHIFT) + self.joined_seq
        return self.joined_seq

    def on_event(self, received: Received) -> Input | None:
        """Track the run, and return an input if the node's registration has advanced.

        After a resubmission, the supervisor first accepts the events that follow it. It announces
        the workers again once the new `node.joined` has been read from the log.
        """
        event, seq, joined = received.event, received.seq, self._joined
        match event:
            case JobSubmitted(run=joined.run):
                self.spec = event
                if received.event_log != self.event_log or seq > self.joined_seq:
                    self.event_log = received.event_log
                    self.joined_seq = seq
                    again = msgspec.structs.replace(
                        joined, client_id=self.bus.client_id, is_reregistration=True
                    )
                    self.bus.post(self._context.job, again)
                    return RegistrationSent(seq)
            case AgentJoined(
                is_reregistration=True, node=joined.node, host=joined.host, pid=joined.pid
            ):
                self.joined_seq = seq
                self._will.enable(seq)
                return Registered(seq)
            case WorldChanged(run=joined.run):
                if not self.world or event.generation >= self.world.generation:
                    self.world = event
        return None

    def post(self, event: Event, message_id: str) -> None:
        """Queue an event. The broker stores only the first one with a given ID."""
        if self.bus.event_log_id == self.event_log:
            self.bus.post(self._context.job, event, id=message_id, trace=self.tracer.on_post(event))

    async def send_heartbeat(self, heartbeat: NodeHeartbeat) -> None:
        """Send the node's heartbeat."""
        if self.bus.event_log_id == self.event_log:
            await self.bus.send_heartbeat(self._context.job, heartbeat)

    async def flush(self) -> None:
        """Wait for the queued events to be published, and report any that remain."""
        if self._has_connected and not await self.bus.flush(_FLUSH_SECONDS):
            self._console.report(
                f"the broker is unavailable: {self.bus.unsent} events of this node were not "
                "published"
            )

    async def close(self) -> None:
        """Disconnect from the broker."""
        if self._has_connected:
            await self.bus.close()
