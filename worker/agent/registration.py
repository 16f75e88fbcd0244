"""Registers the node with the job's event log, and with each log that replaces it."""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Callable

from reknit.bus.bus import Bus, Received
from reknit.config.child_process_env import AgentContext
from reknit.events import (
    AgentJoined,
    JobSubmitted,
)

from .decision.inputs import (
    Input,
    Registered,
    RegistrationSent,
)
from .last_will import LastWill
from .node_resources import worker_capacity

# A gossip epoch is the sequence number of the node's registration, plus the run's generation base
# shifted by this many bits. A new event log restarts the sequence numbers, but raises the base by
# at least 1,000,000 (`GENERATIONS_PER_LOG`). Epochs therefore increase across logs, provided that
# each log has fewer than 1,000,000 << 16 (about 65 billion) events.
_EPOCH_BASE_SHIFT = 16


@dataclasses.dataclass(frozen=True, slots=True)
class NodeAddresses:
    """The ports that the agent offers to other nodes, as `host:port`, or empty if not open."""

    gossip: str
    liveness: str


@dataclasses.dataclass(slots=True)
class _RegistrationState:
    """The state after the first registration."""

    addresses: NodeAddresses
    seq: int  # The position in the log after which events concern this agent.


class NodeRegistration:
    """Publishes `node.joined`, and reports its position in the log to the reducer.

    The agent awaits `register` once at startup, and then passes every event to `on_event`.
    The reducer receives two inputs:

    * `RegistrationSent(seq)`: The events after `seq` concern this agent. At startup, `seq` is the
      position of `node.joined`.
    * `Registered(seq)`: A repeated registration has been stored. The first registration does not
      need this input, because the node has no workers to announce yet.

    The node must register again if the run is resubmitted, for example because the broker has
    restarted with an empty disk. `on_event` is synchronous and cannot await the new sequence
    number, so that takes two events:

    1. `JobSubmitted` arrives with the sequence number 1. `on_event` queues `node.joined`, and
       dispatches `RegistrationSent(1)`, so that the reducer accepts the events that follow.
    2. That `node.joined` arrives with the number 4. `on_event` dispatches `Registered(4)`, and the
       reducer announces the node's workers again.

    Args:
        context: The agent's configuration.
        will: Publishes `node.left` if the agent dies. It needs the latest sequence number.
        threads_per_worker: Determines the number of workers that the node reports as its capacity.
        dispatch: Passes an input to the agent's reducer.

    Attributes:
        event_log: The ID of the log of the latest registration. `register` sets it first.
    """

    def __init__(
        self,
        context: AgentContext,
        will: LastWill | None,
        threads_per_worker: int,
        dispatch: Callable[[Input], None],
    ) -> None:
        self.event_log = ""
        self._context = context
        self._will = will
        self._threads_per_worker = threads_per_worker
        self._dispatch = dispatch
        self._state: _RegistrationState | None = None

    @property
    def has_registered(self) -> bool:
        """Whether the broker has stored the first registration."""
        return self._state is not None

    def is_registered_with(self, event_log: str) -> bool:
        """Return whether the latest registration was sent to the given log."""
        return event_log == self.event_log

    async def register(self, bus: Bus, addresses: NodeAddresses) -> int:
        """Publish the first registration, and return its sequence number."""
        self.event_log = bus.event_log_id
        # Events that were queued for a lost log must not be published to its replacement.
        bus.add_new_log_callback(bus.discard_unsent)
        joined = self._build_event(bus, addresses, is_reregistration=False)
        seq = await bus.publish(self._context.job, joined)
        self._state = _RegistrationState(addresses, seq)
        self._dispatch(RegistrationSent(seq, time.monotonic()))
        self._update_last_will(seq)
        return seq

    def on_event(self, bus: Bus, received: Received) -> None:
        """Register again if the run was resubmitted. `register` must have returned."""
        context = self._context
        state = self._state
        assert state is not None
        match received.event:
            case JobSubmitted(run=context.run):
                is_new_log = not self.is_registered_with(received.event_log)
                if is_new_log or received.seq > state.seq:
                    self.event_log = received.event_log
                    state.seq = received.seq
                    self._dispatch(RegistrationSent(received.seq, time.monotonic()))
                    joined = self._build_event(bus, state.addresses, is_reregistration=True)
                    bus.post(context.job, joined)
            case AgentJoined(
                is_reregistration=True, node=context.node, host=context.host, pid=pid
            ) if pid == os.getpid():
                state.seq = received.seq
                self._update_last_will(received.seq)
                self._dispatch(Registered(received.seq, time.monotonic()))

    def _build_event(
        self, bus: Bus, addresses: NodeAddresses, *, is_reregistration: bool
    ) -> AgentJoined:
        context = self._context
        return AgentJoined(
            node=context.node,
            run=context.run,
            host=context.host,
            pid=os.getpid(),
            nproc=context.nproc,
            client_id=bus.client_id,
            labels=context.labels,
            gossip_address=addresses.gossip,
            liveness_address=addresses.liveness,
            identity=context.identity,
            capacity=worker_capacity(self._threads_per_worker),
            is_reregistration=is_reregistration,
        )

    def _update_last_will(self, seq: int) -> None:
        if self._will is not None:
            self._will.enable(seq)


async def gossip_epoch(bus: Bus, job: str, registration_seq: int) -> int:
    """Return an epoch above that of the node's earlier agents, in any log."""
    latest = await bus.last(job, JobSubmitted)
    base = 0
    if latest is not None and isinstance(latest.event, JobSubmitted):
        base = latest.event.generation_base
    return (base << _EPOCH_BASE_SHIFT) + registration_seq
