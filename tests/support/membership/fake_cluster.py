"""A deterministic in-memory cluster for testing the membership reducer without a broker.

`cluster.publish(event)` appends to the event log and delivers the event to every membership
service. `cluster.run(seconds)` advances the virtual clock, which delivers ticks at 10 Hz, wake-ups
requested by a reducer, heartbeats at 4 Hz, and the results of TCP probes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from reknit.bus.reducer_types import Disconnected, Publication, ReducerInput, Tick
from reknit.events import (
    Event,
    JobFinished,
    NodeHeartbeat,
    TargetsSet,
    WorkerHeartbeat,
    WorkerRefused,
    WorkerUnreachable,
    WorldChanged,
    kind_of,
)
from reknit.services.membership.decide import decide
from reknit.services.membership.publications import TcpProbe
from reknit.services.membership.state import MembershipState
from support.membership.fake_processes import TERMS, FakeProcesses, FakeWorker
from support.simulation.clock import Clock

__all__ = ["JOB", "TERMS", "FakeCluster", "FakeService", "FakeWorker"]

JOB = "job"
EPOCH = 1.7e9
"""Offset of the broker's clock from the services' clock, in seconds."""


@dataclasses.dataclass
class FakeService:
    """The state of one running membership service instance."""

    view: MembershipState
    alarm: float | None = None


class FakeCluster(FakeProcesses):
    """An event log, membership services, fake agents and fake workers that share a virtual
    clock.
    """

    def __init__(self, services: int = 1, **spec: Any) -> None:
        super().__init__()
        self._clock = Clock()
        self._clock.run(1000.0)
        self.log: list[tuple[int, Event, str]] = []
        self.epoch = EPOCH
        self.stored: list[float] = []
        """Time at which each event was stored, on the broker's clock."""
        self.ids: set[tuple[str, str]] = set()
        self.services = [FakeService(MembershipState(JOB, f"m{i}")) for i in range(services)]
        self.lag = 0.0
        """Delay in seconds before events reach every service except the first."""
        self.ring: int | None = None
        """Generation that workers report in heartbeats, or None for the latest generation."""
        self.misses: dict[str, tuple[str, ...]] = {}
        """Maps each node to the nodes that its heartbeats report as unreachable."""
        self.isolated: set[str] = set()
        """Nodes whose agents report themselves as locally unhealthy."""
        self.broker_down = False
        """Whether the broker is down, in which case no heartbeats are delivered."""
        self.drop_publications = False
        """Whether events that the services publish are dropped."""
        self.publish_attempts = 0
        """Number of publications that the services have requested."""
        self.probes: list[TcpProbe] = []
        self.reasons: list[str] = []
        self.changes: list[Publication] = []
        """The publication of each membership change."""
        self._worlds: list[WorldChanged] = []
        self._suspended_until = 0.0
        self._clock.after(0.0, self._every, 0.1, self._tick_services)
        self._clock.after(0.05, self._every, 0.25, self._send_heartbeats)
        if spec.pop("submit", True):
            self.submit(**spec)

    def disconnect(self, client_id: int, name: str = "") -> None:
        for service in self.services:
            self._deliver_input(service, Disconnected(client_id, name))

    # Inspection

    @property
    def worlds(self) -> list[WorldChanged]:
        return self._worlds

    @property
    def world(self) -> WorldChanged:
        return self.worlds[-1]

    @property
    def members(self) -> list[str]:
        return [m.worker for m in self.world.members]

    @property
    def roles(self) -> dict[str, str]:
        return {m.worker: m.role for m in self.world.members}

    @property
    def targets(self) -> dict[str, int]:
        return next((e.targets for _, e, _ in reversed(self.log) if isinstance(e, TargetsSet)), {})

    @property
    def refusals(self) -> list[WorkerRefused]:
        return [e for _, e, _ in self.log if isinstance(e, WorkerRefused)]

    @property
    def end(self) -> JobFinished | None:
        return next((e for _, e, _ in reversed(self.log) if isinstance(e, JobFinished)), None)

    # Virtual time

    @property
    def now(self) -> float:
        return self._clock.now

    def suspend(self, seconds: float) -> None:
        """Deliver no ticks or heartbeats for this long, as if the services' processes were
        stopped.
        """
        self._suspended_until = self.now + seconds

    def later(self, seconds: float, call: Callable[[], None]) -> None:
        self._clock.after(seconds, call)

    def run(self, seconds: float) -> None:
        """Advance the virtual clock."""
        self._clock.run(self.now + seconds)

    def until(self, condition: Callable[[], bool], limit: float = 30.0) -> float:
        """Advance the virtual clock until `condition` is true, and return the elapsed seconds."""
        start = self.now
        while not condition():
            assert self.now - start < limit, f"condition not met within {limit} s"
            self.run(0.001)
        return self.now - start

    def _every(self, seconds: float, call: Callable[[], None]) -> None:
        self._clock.after(seconds, self._every, seconds, call)
        if self.now >= self._suspended_until:
            call()

    def _tick_services(self) -> None:
        for service in self.services:
            self._deliver_input(service, Tick())

    def _on_alarm(self, service: FakeService) -> None:
        if service.alarm == self.now and any(service is running for running in self.services):
            service.alarm = None
            self._deliver_input(service, Tick())

    def _send_heartbeats(self) -> None:
        if self.broker_down:
            return
        latest = self.worlds[-1].generation if self.worlds else 0
        for node, up in self.nodes.items():
            if up:
                self.send_heartbeat(
                    NodeHeartbeat(
                        node=node, silent=self.misses.get(node, ()), isolated=node in self.isolated
                    )
                )
        for proc in self.workers.values():
            if proc.sends_heartbeats:
                self.send_heartbeat(
                    WorkerHeartbeat(
                        worker=proc.worker,
                        incarnation=proc.incarnation,
                        generation=proc.generation or self.ring or latest,
                        step=proc.step,
                        committed=proc.step,
                        phase=proc.phase,
                        in_phase=proc.in_phase,
                        step_seconds=proc.step_seconds,
                    )
                )
                proc.in_phase += 0.25

    def send_heartbeat(self, heartbeat: WorkerHeartbeat | NodeHeartbeat) -> None:
        for service in self.services:
            self._deliver_input(service, heartbeat)

    # Event delivery

    def publish(self, event: Event, id_: str = "", expect_last: int | None = None) -> bool:
        """Append and deliver an event.

        Return False on a duplicate ID or a compare-and-set conflict.
        """
        kind = kind_of(event)
        if id_ and (kind, id_) in self.ids:
            return False
        if expect_last is not None:
            last = next((seq for seq, e, _ in reversed(self.log) if kind_of(e) == kind), 0)
            if last != expect_last:
                return False
        seq = len(self.log) + 1
        self.log.append((seq, event, id_))
        self.stored.append(self.now + self.epoch)
        if isinstance(event, WorldChanged):
            self._worlds.append(event)
            # On a cold start, all members begin with the same state.
            if event.status == "running" and not self.state_sources():
                self.holders |= self.incarnations_of(event)
        self.ids.add((kind, id_ or f"#{seq}"))
        for i, service in enumerate(self.services):
            if i and self.lag:
                self.later(
                    self.lag, lambda service=service: self._deliver_input(service, event, seq)
                )
            else:
                self._deliver_input(service, event, seq)
        return True

    def _deliver_input(self, service: FakeService, message: Any, seq: int = 0) -> None:
        at = self.stored[seq - 1] if seq else self.now + self.epoch
        trace = f"00-{seq}-b-01" if seq else ""
        decision = decide(
            service.view,
            ReducerInput(
                JOB,
                message,
                self.now,
                seq=seq,
                trace=trace,
                broker_time=at,
                publisher_time=at if seq else 0.0,
            ),
        )
        service.view = decision.state
        if decision.reason:
            self.reasons.append(decision.reason)
        if decision.wake is not None:
            at = self.now + decision.wake
            if service.alarm is None or at < service.alarm:
                service.alarm = at
                self._clock.at(at, self._on_alarm, service)
        for out in decision.publications:
            self.later(0.001, lambda out=out: self._publish(out))
        for probe in decision.actions:
            self.probes.append(probe)
            self._run_probe(probe)

    def _publish(self, out: Publication) -> None:
        self.publish_attempts += 1
        if (
            not self.drop_publications
            and self.publish(out.event, out.id, out.expect_last)
            and isinstance(out.event, WorldChanged)
        ):
            self.changes.append(out)

    def _run_probe(self, probe: TcpProbe) -> None:
        proc = self.workers.get(probe.worker)
        answer = (
            proc.probe_result if proc is not None and proc.address == probe.address else "refused"
        )
        if answer == "open":
            return
        refused = answer == "refused"
        event = WorkerUnreachable(
            worker=probe.worker,
            incarnation=probe.incarnation,
            address=probe.address,
            refused=refused,
            error=answer,
        )
        unique = "refused" if refused else str(next(self._numbers))
        name = f"{probe.worker}/{probe.incarnation}/{unique}"
        seconds = (proc.probe_seconds if proc else 0.002) if refused else 0.5
        self.later(seconds, lambda: self.publish(event, name) and None)

    def replay(self) -> MembershipState:
        """Return the state that a new service instance reaches by replaying the whole event log."""
        view = MembershipState(JOB, self.services[0].view.proposer)
        for seq, event, _ in self.log:
            view = decide(
                view,
                ReducerInput(
                    JOB, event, self.now, seq=seq, live=False, broker_time=self.stored[seq - 1]
                ),
            ).state
        return view


def full_ring(*workers: str, **spec: object) -> FakeCluster:
    """Start a ring with committed steps and, by default, no room for another node."""
    cluster = FakeCluster(**{"min_nodes": 1, "max_nodes": len(workers), **spec})
    cluster.start_run(*workers)
    cluster.committed(3)
    cluster.run(2.0)
    return cluster


def open_ring(*workers: str, began: bool = True, **spec: object) -> FakeCluster:
    """Start a ring with room for more nodes. It has committed steps if `began` is true."""
    cluster = FakeCluster(**{"min_nodes": 1, "max_nodes": 8, "last_call": 0.5, **spec})
    for worker in workers:
        cluster.register(worker)
    cluster.run(2.0)
    if began:
        cluster.committed(3)
    return cluster
