"""Twin of a node: its agent with the real gossip core, and its workers' processes.

It boots, beats, gossips, crashes, freezes and boots again under the same name. What is simplified: the agent's and the
worker's heartbeat leave at the same moment; a worker that dies is started again after a second, always.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Literal, Protocol, TypeAlias

from reknit.config.address import Address
from reknit.events import AgentJoined, NodeHeartbeat, WorkerDying, WorkerExited, WorkerStarted, heartbeats
from reknit.gossip.config import Preset, Self
from reknit.gossip.dissemination import Happening
from reknit.gossip.members import Roster
from reknit.gossip.messages import Packet
from reknit.gossip.protocol import Gossip
from support.simulation.clock import Clock

from .broker import Broker
from .broker_connection import Link
from .training import Training
from .worker import Worker

BEAT = heartbeats.INTERVAL
START = (0.2, 1.0)  # seconds from the agent's start until a worker registers
RESTART = 1.0  # seconds until the agent starts a worker again that died
SOCKET = 256  # packets that wait in the socket of a process that is stopped; more are lost
SEEDS = 3  # addresses that a new node knocks at
PORT = 7946

Crash: TypeAlias = Literal["power", "killed"]
"""power: the host is gone and nothing says so; killed: all its processes are, and its kernel closes their sockets."""


class Surroundings(Protocol):
    """What a node needs of the cluster that it is in."""

    clock: Clock
    broker: Broker
    training: Training
    run_id: str
    preset: Preset
    tells_rtt: bool

    def doors(self, node: Node) -> list[Address]:
        """Addresses at which a node that boots knocks."""

    def carry(self, node: Node, out: Sequence[tuple[Address, Packet]]) -> None:
        """Send packets of a node's gossip on their way."""

    def moved(self, node: Node, address: Address) -> None:
        """A node's gossip listens at another address from now on."""

    def on_happened(self, node: Node, happened: Sequence[Happening]) -> None:
        """A node's gossip tells something."""


class Node:
    """One host with an agent and its workers."""

    def __init__(self, cluster: Surroundings, index: int, chance: random.Random) -> None:
        self._cluster = cluster
        self.clock = cluster.clock
        self.broker = cluster.broker
        self.training = cluster.training
        self.run = cluster.run_id
        self._random = chance
        self.index = index  # number, also its place in the network
        self.host = index
        self.name = f"n{index}"  # its name in the job
        # of its gossip; another port each time it boots, as a free one is
        self.address: Address = (f"10.{index >> 16 & 255}.{index >> 8 & 255}.{index & 255}", PORT)
        self.boots = 0  # how often it was started: what belongs to an earlier life is void
        self.up = False  # its processes exist
        self.frozen = False  # they are stopped
        self.powered = False  # the host is there, so that its kernel answers
        self.skew = 0.0  # seconds by which its wall clock is wrong
        self.muted = False  # its gossip gets nowhere
        self.starved: tuple[float, float] | None = None  # seconds by which it reads late, at least and at most
        self.troubles: set[str] = set()  # what keeps it from being healthy now
        self.well_since = -math.inf  # since when there is none
        self.gossip: Gossip | None = None
        self.worker: Worker | None = None
        self._link: Link | None = None
        self._incarnation = 0
        self._started = 0
        self._timer = math.inf
        self._socket: list[tuple[Packet, Address]] = []

    @property
    def running(self) -> bool:
        """Its processes execute."""
        return self.up and not self.frozen

    def wall_ms(self) -> int:
        """Its wall clock, milliseconds since the epoch."""
        return round((self.broker.wall + self.skew) * 1000)

    # ------------------------------------------------------------------------------------------------------- its life

    def boot(self, roster: Roster | None = None) -> None:
        """Start the agent and its worker; with a roster they are there already, connected, and know its members."""
        there = roster is not None
        self.boots += 1
        if self.boots > 1:
            self._cluster.moved(self, (self.address[0], PORT + (self.boots - 1) % 10_000))
        self.up, self.frozen, self.powered = True, False, True
        life = self.boots
        self._link = Link(
            self.broker,
            self._random,
            host=self.host,
            name=f"agent/{self.name}",
            runs=lambda: self.running and self.boots == life,
        )
        self._link.open(at_once=there)
        self._joined()
        self._gossip_begins(roster)
        self._start_worker(at_once=there)
        first = BEAT * self._random.random()
        self.clock.after(first, self._beat, life)

    def _joined(self) -> None:
        assert self._link is not None
        host, port = self.address
        event = AgentJoined(
            node=self.name, run=self.run, host=host, pid=self.index + 1, nproc=1, gossip=f"{host}:{port}"
        )
        self._link.post(event, f"joined/{self.name}/{self.boots}")

    def _start_worker(self, *, at_once: bool = False) -> None:
        assert self._link is not None
        self._started += 1
        self._incarnation = max(self.wall_ms() << 8, self._incarnation + 1)
        port = 20000 + self._incarnation % 20000
        worker = Worker(self, f"{self.name}-0", self._incarnation, f"{self.address[0]}:{port}", self._random)
        worker.pid = 1000 + self._started
        self.worker = worker
        event = WorkerStarted(worker=worker.name, incarnation=worker.incarnation, node=self.name, pid=worker.pid)
        self._link.post(event, f"started/{worker.name}/{worker.incarnation}")
        if at_once:
            worker.start(at_once=True)
        else:
            self.clock.after(self._random.uniform(*START), self._up, worker)

    def _up(self, worker: Worker) -> None:
        if worker.lives:
            worker.start()

    def crash(self, how: Crash) -> None:
        """Host or processes are gone."""
        self.up = self.frozen = False
        self.powered = how == "killed"
        self._socket.clear()
        for link in (self._link, self.worker.link if self.worker is not None else None):
            if link is not None:
                link.end(reset=how == "killed")
        if self.worker is not None:
            self.worker.lives = False

    def kill_worker(self) -> None:
        """Its worker's process is killed; the agent says so and starts it again."""
        worker = self.worker
        if worker is None or not worker.lives or self._link is None:
            return
        worker.end(reset=True)
        life = {"worker": worker.name, "incarnation": worker.incarnation, "node": self.name}
        self._link.post(WorkerDying(**life, pid=worker.pid), f"dying/{worker.name}/{worker.incarnation}")  # type: ignore[arg-type]
        self.clock.after(0.03, self._reaped, self.boots, worker)

    def _reaped(self, boots: int, worker: Worker) -> None:
        if boots != self.boots or not self.up or self._link is None:
            return
        exited = WorkerExited(
            worker=worker.name, incarnation=worker.incarnation, node=self.name, pid=worker.pid, code=-9
        )
        self._link.post(exited, f"exited/{worker.name}/{worker.incarnation}")
        self.clock.after(RESTART, self._start_again, boots)

    def _start_again(self, boots: int) -> None:
        if boots == self.boots and self.up:
            self._start_worker()

    def freeze(self) -> None:
        """All its processes are stopped."""
        self.frozen = True

    def thaw(self) -> None:
        """They run again, and find what has arrived since."""
        if not self.frozen:
            return
        self.frozen = False
        for link in (self._link, self.worker.link if self.worker is not None else None):
            if link is not None:
                link.resume()
        packets, self._socket = self._socket, []
        self._drive_timer()
        for packet, source in packets:
            self._take(packet, source)

    # ---------------------------------------------------------------------------------------------------- heartbeats

    def _beat(self, life: int) -> None:
        if life != self.boots or not self.up:
            return
        self.clock.after(BEAT, self._beat, life)
        if not self.running:
            return
        self.report()
        if self.worker is not None:
            self.worker.beat()

    def report(self) -> None:
        """Send the agent's heartbeat, with what its gossip says."""
        gossip = self.gossip
        if self._link is None or gossip is None:
            return
        told = gossip.report()
        self._link.pulse(NodeHeartbeat(node=self.name, **(told if self._cluster.tells_rtt else told | {"rtt": {}})))

    # -------------------------------------------------------------------------------------------------------- gossip

    def _gossip_begins(self, roster: Roster | None) -> None:
        me = Self(self.name, self.boots, self.address)  # as the log orders the arrivals of a name
        seed = self._random.getrandbits(48)
        seeds = () if roster is not None else self._cluster.doors(self)
        self.gossip = Gossip(me, preset=self._cluster.preset, seed=seed, now=self.clock.now, seeds=seeds, roster=roster)
        self._timer = math.inf
        self._after()

    def receive(self, packet: Packet, source: Address) -> None:
        """A packet arrives at its socket."""
        if not self.up or self.gossip is None:
            return
        if self.frozen:
            if len(self._socket) < SOCKET:
                self._socket.append((packet, source))
        elif self.starved is None:
            self._take(packet, source)
        else:
            self.clock.after(self._random.uniform(*self.starved), self._read_late, packet, source, self.boots)

    def _read_late(self, packet: Packet, source: Address, boots: int) -> None:
        if boots == self.boots and self.up:
            if self.frozen:
                self._socket.append((packet, source))
            else:
                self._take(packet, source)

    def _take(self, packet: Packet, source: Address) -> None:
        gossip = self.gossip
        if gossip is not None:
            gossip.on_packet(self.clock.now, packet, source)
            self._drive_timer()

    def _on_timer(self, life: int, when: float) -> None:
        if life != self.boots or when != self._timer or not self.up:
            return
        self._timer = math.inf
        if not self.frozen:
            self._drive_timer()

    def _drive_timer(self) -> None:
        gossip = self.gossip
        if gossip is not None:
            if gossip.due() <= self.clock.now:
                gossip.on_timer(self.clock.now)
            self._after()

    def _after(self) -> None:
        """Send what the core has to send, look at what has happened, wind the timer."""
        gossip = self.gossip
        assert gossip is not None
        out = gossip.transmit()
        if out:
            self._cluster.carry(self, out)
        happened = gossip.happened()
        if happened:
            if any(h.what == "report" for h in happened) and self.running:
                self.report()
            self._cluster.on_happened(self, happened)
        due = gossip.due()
        if due < self._timer:
            self._timer = due
            self.clock.at(due, self._on_timer, self.boots, due)
