"""A simulated worker that registers, follows membership changes, syncs state and rejoins after an
eviction.

The worker's node starts it, calls `send_heartbeat` four times per second, and reports its exit.
"""

from __future__ import annotations

import random
from typing import Literal, Protocol

from reknit.events import (
    RingBroken,
    RunConfiguration,
    WorkerCaughtUp,
    WorkerHeartbeat,
    WorkerRegistered,
    WorldChanged,
)
from support.simulation.clock import Clock

from .broker import Broker
from .broker_connection import Link
from .log_entry import Entry
from .training import STEP, Training

TERMS = RunConfiguration(slots=1, micro_batch=1, samples=1 << 40, epochs=1, seed=0)
KINDS = ("world.changed",)
SYNC_SECONDS = (0.2, 0.6)  # Range of seconds that a joining worker takes to sync state.
_SYNC_RETRY = 0.2

Phase = Literal[
    "starting", "compute", "reduce", "recover", "wait", "sync", "user", "evaluate", "finish"
]


class Host(Protocol):
    """The node interface that a simulated worker uses."""

    name: str
    host: int
    run: str
    clock: Clock
    broker: Broker
    training: Training

    @property
    def running(self) -> bool:
        """Whether the node's processes exist and are not suspended."""


class Worker:
    """A simulated process of the user's training script."""

    def __init__(
        self, node: Host, name: str, incarnation: int, address: str, rng: random.Random
    ) -> None:
        self._node = node
        self._training: Training = node.training
        self._clock = node.clock
        self._random = rng
        self.name = name  # Worker ID.
        self.incarnation = incarnation
        self.address = address  # Address of the ring listener.
        self.pid = 0
        self.alive = True  # Whether the process exists.
        self.registered = False
        self.worlds: list[int] = []  # Generations received, in order.
        self._world: WorldChanged | None = None
        self._is_member = False
        self._registrations = 0
        self.link = Link(
            node.broker,
            rng,
            host=node.host,
            name=name,
            runs=lambda: self.alive and node.running,
            kinds=KINDS,
            on_entry=self._on_entry,
        )

    @property
    def worker_key(self) -> tuple[str, int]:
        """The worker ID and the incarnation number."""
        return self.name, self.incarnation

    def start(self, *, at_once: bool = False) -> None:
        """Connect to the broker and register. With `at_once`, skip the connection delay."""
        self.link.open(at_once=at_once)
        self.register()

    def end(self, *, reset: bool) -> None:
        """Terminate the worker process. With `reset`, the broker receives a TCP reset."""
        self.alive = False
        self.link.end(reset=reset)

    def register(self) -> None:
        """Request admission, reporting the last step for which the worker has state."""
        if not self.alive:
            return
        self.registered = True
        self._registrations += 1
        held = self._training.step - 1 if self._registrations > 1 else -1
        event = WorkerRegistered(
            worker=self.name,
            incarnation=self.incarnation,
            node=self._node.name,
            run=self._node.run,
            pid=self.pid,
            address=self.address,
            terms=TERMS,
            state_step=held,
            client_id=self.link.client_id,
        )
        self.link.post(event, f"registered/{self.name}/{self.incarnation}/{self._registrations}")
        self._clock.after(self._random.uniform(*SYNC_SECONDS), self._sync, self._registrations)

    # Membership changes

    def _on_entry(self, entry: Entry) -> None:
        event = entry.event
        if isinstance(event, WorldChanged):
            self.worlds.append(event.generation)
            self._training.received_at[event.generation] = self._clock.now
            self._world = event
            is_member = any(
                m.worker == self.name and m.incarnation == self.incarnation for m in event.members
            )
            evicted = (self._is_member and not is_member) or (
                not is_member and self.name in event.removed
            )
            self._is_member = is_member
            if evicted and event.status != "finished":
                self._clock.after(0.1 + 0.2 * self._random.random(), self._rejoin, event.generation)

    def _rejoin(self, generation: int) -> None:
        if (
            self.alive
            and not self._is_member
            and self._world is not None
            and self._world.generation >= generation
        ):
            self.register()

    def _sync(self, registration: int) -> None:
        """Finish syncing if a state source is available, and otherwise retry later."""
        if (
            not self.alive
            or registration != self._registrations
            or self.worker_key in self._training.holders
        ):
            return
        if not (self._node.running and self._is_member and self._training.has_state_source):
            self._clock.after(_SYNC_RETRY, self._sync, registration)
            return
        self._training.holders.add(self.worker_key)
        world = self._training.world
        event = WorkerCaughtUp(
            worker=self.name,
            incarnation=self.incarnation,
            generation=world.generation if world is not None else 0,
            step=self._training.step,
        )
        self.link.post(event, f"caught_up/{self.name}/{self.incarnation}/{self._registrations}")

    def lost_peer(self, peer: str, side: Literal["previous", "next"]) -> None:
        """Report that the connection to a ring neighbor was reset."""
        if not self.alive or not self._node.running or self._world is None or not self._is_member:
            return
        generation = self._world.generation
        event = RingBroken(
            worker=self.name,
            incarnation=self.incarnation,
            generation=generation,
            step=self._training.step,
            peer=peer,
            side=side,
            error="connection reset",
        )
        self.link.post(event, f"broken/{self.name}/{self.incarnation}/{generation}/{peer}")

    # Heartbeats

    def send_heartbeat(self) -> None:
        """Send a worker heartbeat if the worker is alive and connected."""
        if not self.alive or not self.link.client_id:
            return
        phase, in_phase = self._phase()
        step = self._training.step
        heartbeat = WorkerHeartbeat(
            worker=self.name,
            incarnation=self.incarnation,
            generation=self._world.generation if self._world is not None else 0,
            step=step,
            committed=step,
            phase=phase,
            in_phase=in_phase,
            step_seconds=STEP,
            current=self.worker_key in self._training.holders,
        )
        self.link.send_heartbeat(heartbeat)

    def _phase(self) -> tuple[Phase, float]:
        if not self.registered:
            return "starting", 0.0
        if not self._is_member or self._world is None or self._world.status != "running":
            return "wait", 0.0
        if self.worker_key not in self._training.holders:
            return "sync", 0.0
        halted = self._training.halted
        return ("compute", 0.0) if halted is None else ("reduce", self._clock.now - halted)
