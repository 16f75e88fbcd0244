"""A simulated membership service that drives the production reducer like `bus.service.Runner`.

The service first replays the event log and discards the reducer's outputs. It then delivers
periodic ticks and requested wake-ups, publishes events one at a time with a deadline, and
deduplicates concurrent TCP probes. Unlike in the real service, a decision takes no time.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import Any, Literal, TypeAlias

from reknit.bus.reducer_types import (
    Decision,
    Disconnected,
    Publication,
    ReducerInput,
    Tick,
)
from reknit.events import NodeHeartbeat, WorkerHeartbeat, kind_of
from reknit.services.membership.decide import decide
from reknit.services.membership.publications import PROBE_DELAYS, PROBE_TIMEOUT, TcpProbe
from reknit.services.membership.state import MembershipState

from .broker import Broker
from .broker_connection import Link, Post
from .log_entry import Entry, Reply

JOB = "job"
TICK = 0.125
PUBLISH_DEADLINE = 5.0

Reach: TypeAlias = Literal["open", "refused", "silent"]
Reducer: TypeAlias = Callable[[MembershipState, ReducerInput], Decision[MembershipState]]


class SimulatedService:
    """One simulated instance of the membership service."""

    def __init__(
        self,
        broker: Broker,
        rng: random.Random,
        *,
        number: int,
        reach: Callable[[str, float], Reach],
        reducer: Reducer = decide,
    ) -> None:
        self._broker = broker
        self._clock = broker.clock
        self._random = rng
        self._number = number
        self._reach = reach
        self._reducer = reducer
        self._incarnation = 0
        self.running = False  # False while the process is dead or suspended.
        self.name = ""  # Proposer name, which changes on each restart.
        self.view = MembershipState(JOB, "")  # Reducer state.
        self.worlds: list[int] = []  # Generations received, in order.

    @property
    def host(self) -> int:
        """The host number of this instance in the simulated network."""
        return -2 - self._number

    # Process lifecycle

    def start(self) -> None:
        """Start a new service process, which replays the event log and then handles live inputs."""
        self._incarnation += 1
        incarnation = self._incarnation
        self.running = True
        self.name = f"membership-{self._number}-{incarnation}"
        self.view = MembershipState(JOB, self.name)
        self.worlds = []
        self._alarm: float | None = None
        self._outbox: deque[tuple[Publication, str, float]] = deque()
        self._in_flight: set[tuple[str, str]] = set()
        self._publishing: tuple[Publication, Post] | None = None
        self._pending: set[Any] = set()
        self._probes = 0
        self._link = Link(
            self._broker,
            self._random,
            host=self.host,
            name=self.name,
            runs=lambda: self.running and self._incarnation == incarnation,
            kinds=None,
            on_entry=self._on_entry,
            on_heartbeat=self._on_heartbeat,
            on_disconnect=self._on_disconnect,
        )
        for entry in self._broker.log if self._broker.up else ():
            self._read(entry)
        self._link.seen = len(self._broker.log) if self._broker.up else 0
        self._link.open()
        self._clock.after(TICK, self._tick, incarnation)

    def kill(self) -> None:
        """Kill the service process."""
        self.running = False
        self._incarnation += 1
        self._link.end(reset=True)

    def stop(self) -> None:
        """Suspend the service process, as with SIGSTOP."""
        self.running = False

    def resume(self) -> None:
        """Resume the suspended service and deliver its buffered messages."""
        self.running = True
        self._link.resume()

    # Inputs

    def _read(self, entry: Entry) -> None:
        self._apply(
            ReducerInput(
                JOB,
                entry.event,
                self._clock.now,
                seq=entry.seq,
                live=False,
                id=entry.id,
                broker_time=entry.at,
            )
        )

    def _on_entry(self, entry: Entry) -> None:
        self._deliver_input(
            ReducerInput(
                JOB,
                entry.event,
                self._clock.now,
                seq=entry.seq,
                trace=f"{entry.seq}",
                id=entry.id,
                broker_time=entry.at,
            )
        )

    def _on_heartbeat(self, heartbeat: WorkerHeartbeat | NodeHeartbeat) -> None:
        self._deliver_input(
            ReducerInput(JOB, heartbeat, self._clock.now, broker_time=self._broker.wall)
        )

    def _on_disconnect(self, client_id: int, name: str) -> None:
        self._deliver_input(
            ReducerInput(
                JOB, Disconnected(client_id, name), self._clock.now, broker_time=self._broker.wall
            )
        )

    def _tick(self, incarnation: int) -> None:
        if incarnation != self._incarnation:
            return
        self._clock.after(TICK, self._tick, incarnation)
        if self.running:
            self._deliver_input(
                ReducerInput(JOB, Tick(), self._clock.now, broker_time=self._broker.wall)
            )

    def _on_alarm(self, incarnation: int, when: float) -> None:
        if incarnation == self._incarnation and self._alarm == when:
            self._alarm = None
            if self.running:
                self._deliver_input(
                    ReducerInput(JOB, Tick(), self._clock.now, broker_time=self._broker.wall)
                )

    def _apply(self, message: ReducerInput) -> Decision[MembershipState]:
        before = self.view.log_state.generation
        decision = self._reducer(self.view, message)
        self.view = decision.state
        if self.view.log_state.generation != before:
            self.worlds.append(self.view.log_state.generation)
        return decision

    def _deliver_input(self, message: ReducerInput) -> None:
        decision = self._apply(message)
        if decision.wake is not None:
            when = self._clock.now + decision.wake
            if self._alarm is None or when < self._alarm:
                self._alarm = when
                self._clock.at(when, self._on_alarm, self._incarnation, when)
        for out in decision.publications:
            key = (kind_of(out.event), out.id)
            if key not in self._in_flight:
                self._in_flight.add(key)
                until = float("inf") if out.ttl is None else self._clock.now + out.ttl
                self._outbox.append((out, key[0], until))
        self._publish()
        for action in decision.actions:
            if action not in self._pending:
                self._pending.add(action)
                self._probe(self._incarnation, action, 0)

    # Outputs

    def _publish(self) -> None:
        if self._publishing is not None or not self._outbox:
            return
        out, kind, until = self._outbox.popleft()
        incarnation = self._incarnation
        deadline = min(PUBLISH_DEADLINE, until - self._clock.now)
        if deadline <= 0.0:
            self._published(out, kind)
            return

        def done(_answer: Reply) -> None:
            if incarnation == self._incarnation:
                self._published(out, kind)

        post = self._link.post(out.event, out.id, expect_last=out.expect_last, done=done)
        self._publishing = (out, post)
        self._clock.after(deadline, self._on_deadline, incarnation, out, kind, post)

    def _on_deadline(self, incarnation: int, out: Publication, kind: str, post: Post) -> None:
        if incarnation == self._incarnation and self._link.withdraw(post):
            self._published(out, kind)

    def _published(self, out: Publication, kind: str) -> None:
        self._in_flight.discard((kind, out.id))
        self._publishing = None
        self._publish()

    # TCP probes

    def _probe(self, incarnation: int, probe: TcpProbe, number: int) -> None:
        """Probe a worker's address, and retry briefly on success because a dying process may still
        be listening.
        """
        if incarnation != self._incarnation:
            return
        reach = self._reach(probe.address, self._random.random())
        if reach == "open":
            if number + 1 < len(PROBE_DELAYS):
                self._clock.after(
                    PROBE_DELAYS[number + 1], self._probe, incarnation, probe, number + 1
                )
            else:
                self._pending.discard(probe)
            return
        refused = reach == "refused"
        error = "Connection refused" if refused else f"no answer within {PROBE_TIMEOUT:g} s"
        self._probes += 1
        out = probe.failed(
            JOB, self.name, error, refused=refused, unique=f"{self.name}/{self._probes}"
        )
        self._clock.after(
            0.004 if refused else PROBE_TIMEOUT, self._on_probe_failed, incarnation, probe, out
        )

    def _on_probe_failed(self, incarnation: int, probe: TcpProbe, out: Publication) -> None:
        if incarnation == self._incarnation:
            self._pending.discard(probe)
            self._link.post(out.event, out.id)
