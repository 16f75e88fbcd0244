"""A simulated node whose agent runs the production gossip protocol and supervises one worker.

A node can boot, crash, freeze and reboot under the same name. As simplifications, the agent and the
worker send their heartbeats together, and a dead worker is always restarted after one second.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Literal, Protocol, TypeAlias

from reknit.config.hosts import Address
from reknit.events import (
    AgentJoined,
    NodeHeartbeat,
    WorkerDying,
    WorkerExited,
    WorkerStarted,
    heartbeats,
)
from reknit.network.gossip.config import LocalNode, Preset
from reknit.network.gossip.members import MemberUpdate
from reknit.network.gossip.packets import Packet
from reknit.network.gossip.protocol import Gossip
from support.membership.watched_gossip import WatchedEvent, WatchedGossip
from support.simulation.clock import Clock

from .broker import Broker
from .broker_connection import Link
from .training import Training
from .worker import Worker

HEARTBEAT_INTERVAL = heartbeats.INTERVAL
START = (0.2, 1.0)  # Range of seconds from the start of the agent until its worker registers.
RESTART = 1.0  # Seconds until the agent restarts a dead worker.
SOCKET = 256  # Number of packets buffered for a suspended process. Further packets are dropped.
SEEDS = 3  # Number of seed addresses that a booting node contacts.
PORT = 7946

Crash: TypeAlias = Literal["power", "killed"]
"""How a node crashes: "power" loses the host silently, and "killed" kills its processes and resets
their sockets.
"""


class ClusterInterface(Protocol):
    """The cluster interface that a simulated node uses."""

    clock: Clock
    broker: Broker
    training: Training
    run_id: str
    preset: Preset
    reports_rtt: bool

    def seed_addresses(self, node: Node) -> list[Address]:
        """Return the gossip addresses for a booting node to contact."""

    def send_packets(self, node: Node, out: Sequence[tuple[Address, Packet]]) -> None:
        """Send a node's gossip packets through the simulated network."""

    def moved(self, node: Node, address: Address) -> None:
        """Change the address at which a node receives gossip packets."""

    def on_gossip_events(self, node: Node, events: Sequence[WatchedEvent]) -> None:
        """Record a node's gossip events."""


class Node:
    """A simulated host with an agent and one worker."""

    def __init__(self, cluster: ClusterInterface, index: int, rng: random.Random) -> None:
        self._cluster = cluster
        self.clock = cluster.clock
        self.broker = cluster.broker
        self.training = cluster.training
        self.run = cluster.run_id
        self._random = rng
        self.index = index  # Also the host number in the simulated network.
        self.host = index
        self.name = f"n{index}"  # Node name in the job.
        # Gossip address. The port changes on each boot, like an ephemeral port.
        self.address: Address = (f"10.{index >> 16 & 255}.{index >> 8 & 255}.{index & 255}", PORT)
        self.boots = 0  # Boot counter. Callbacks scheduled before the latest boot are ignored.
        self.up = False  # Whether the node's processes exist.
        self.frozen = False  # Whether the node's processes are suspended.
        # Whether the host is on, so that its kernel replies to connection attempts.
        self.powered = False
        self.skew = 0.0  # Error of the wall clock in seconds.
        self.muted = False  # Whether the node's gossip packets are dropped.
        # Range of the packet processing delay in seconds.
        self.starved: tuple[float, float] | None = None
        self.active_faults: set[str] = set()  # Faults that currently affect the node.
        self.healthy_since = -math.inf  # Time at which the last fault ended.
        self.gossip: Gossip | None = None
        self.worker: Worker | None = None
        self._link: Link | None = None
        self._incarnation = 0
        self._started = 0
        self._timer = math.inf
        self._socket: list[tuple[Packet, Address]] = []

    @property
    def running(self) -> bool:
        """Whether the node's processes exist and are not suspended."""
        return self.up and not self.frozen

    def wall_ms(self) -> int:
        """Return the node's wall-clock time in milliseconds since the epoch."""
        return round((self.broker.wall + self.skew) * 1000)

    # Lifecycle

    def boot(self, roster: list[MemberUpdate] | None = None) -> None:
        """Start the agent and its worker.

        With a roster, both start out connected and know the other nodes.
        """
        preconnected = roster is not None
        self.boots += 1
        if self.boots > 1:
            self._cluster.moved(self, (self.address[0], PORT + (self.boots - 1) % 10_000))
        self.up, self.frozen, self.powered = True, False, True
        boot_id = self.boots
        self._link = Link(
            self.broker,
            self._random,
            host=self.host,
            name=f"agent/{self.name}",
            runs=lambda: self.running and self.boots == boot_id,
        )
        self._link.open(at_once=preconnected)
        self._joined()
        self._start_gossip(roster)
        self._start_worker(at_once=preconnected)
        first = HEARTBEAT_INTERVAL * self._random.random()
        self.clock.after(first, self._send_heartbeats, boot_id)

    def _joined(self) -> None:
        assert self._link is not None
        host, port = self.address
        event = AgentJoined(
            node=self.name,
            run=self.run,
            host=host,
            pid=self.index + 1,
            nproc=1,
            gossip_address=f"{host}:{port}",
        )
        self._link.post(event, f"joined/{self.name}/{self.boots}")

    def _start_worker(self, *, at_once: bool = False) -> None:
        assert self._link is not None
        self._started += 1
        self._incarnation = max(self.wall_ms() << 8, self._incarnation + 1)
        port = 20000 + self._incarnation % 20000
        worker = Worker(
            self, f"{self.name}-0", self._incarnation, f"{self.address[0]}:{port}", self._random
        )
        worker.pid = 1000 + self._started
        self.worker = worker
        event = WorkerStarted(
            worker=worker.name, incarnation=worker.incarnation, node=self.name, pid=worker.pid
        )
        self._link.post(event, f"started/{worker.name}/{worker.incarnation}")
        if at_once:
            worker.start(at_once=True)
        else:
            self.clock.after(self._random.uniform(*START), self._up, worker)

    def _up(self, worker: Worker) -> None:
        if worker.alive:
            worker.start()

    def crash(self, how: Crash) -> None:
        """Simulate a power loss or the death of all processes on the node."""
        self.up = self.frozen = False
        self.powered = how == "killed"
        self._socket.clear()
        for link in (self._link, self.worker.link if self.worker is not None else None):
            if link is not None:
                link.end(reset=how == "killed")
        if self.worker is not None:
            self.worker.alive = False

    def kill_worker(self) -> None:
        """Kill the worker process. The agent reports the death and restarts the worker."""
        worker = self.worker
        if worker is None or not worker.alive or self._link is None:
            return
        worker.end(reset=True)
        fields = {"worker": worker.name, "incarnation": worker.incarnation, "node": self.name}
        self._link.post(
            WorkerDying(**fields, pid=worker.pid), f"dying/{worker.name}/{worker.incarnation}"
        )  # type: ignore[arg-type]
        self.clock.after(0.03, self._reaped, self.boots, worker)

    def _reaped(self, boots: int, worker: Worker) -> None:
        if boots != self.boots or not self.up or self._link is None:
            return
        exited = WorkerExited(
            worker=worker.name,
            incarnation=worker.incarnation,
            node=self.name,
            pid=worker.pid,
            code=-9,
        )
        self._link.post(exited, f"exited/{worker.name}/{worker.incarnation}")
        self.clock.after(RESTART, self._restart_worker, boots)

    def _restart_worker(self, boots: int) -> None:
        if boots == self.boots and self.up:
            self._start_worker()

    def freeze(self) -> None:
        """Suspend all processes on the node."""
        self.frozen = True

    def thaw(self) -> None:
        """Resume the node's processes and deliver their buffered messages."""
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

    # Heartbeats

    def _send_heartbeats(self, boot_id: int) -> None:
        if boot_id != self.boots or not self.up:
            return
        self.clock.after(HEARTBEAT_INTERVAL, self._send_heartbeats, boot_id)
        if not self.running:
            return
        self.report()
        if self.worker is not None:
            self.worker.send_heartbeat()

    def report(self) -> None:
        """Send the agent's heartbeat, including its gossip reachability report."""
        gossip = self.gossip
        if self._link is None or gossip is None:
            return
        report_fields = gossip.report()
        self._link.send_heartbeat(
            NodeHeartbeat(
                node=self.name,
                **(report_fields if self._cluster.reports_rtt else report_fields | {"rtt": {}}),
            )
        )

    # Gossip

    def _start_gossip(self, roster: list[MemberUpdate] | None) -> None:
        # The boot counter stands in for the sequence number of the join event.
        me = LocalNode(self.name, self.boots, self.address)
        seed = self._random.getrandbits(48)
        seeds = () if roster is not None else self._cluster.seed_addresses(self)
        self.gossip = WatchedGossip(
            me,
            preset=self._cluster.preset,
            seed=seed,
            now=self.clock.now,
            members=roster or (),
        )
        self.gossip.join(seeds)
        self._timer = math.inf
        self._flush_gossip()

    def receive(self, packet: Packet, source: Address) -> None:
        """Handle a gossip packet that arrives at the node's socket."""
        if not self.up or self.gossip is None:
            return
        if self.frozen:
            if len(self._socket) < SOCKET:
                self._socket.append((packet, source))
        elif self.starved is None:
            self._take(packet, source)
        else:
            self.clock.after(
                self._random.uniform(*self.starved), self._read_late, packet, source, self.boots
            )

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

    def _on_timer(self, boot_id: int, when: float) -> None:
        if boot_id != self.boots or when != self._timer or not self.up:
            return
        self._timer = math.inf
        if not self.frozen:
            self._drive_timer()

    def _drive_timer(self) -> None:
        gossip = self.gossip
        if gossip is not None:
            if gossip.due() <= self.clock.now:
                gossip.on_timer(self.clock.now)
            self._flush_gossip()

    def _flush_gossip(self) -> None:
        """Send pending gossip packets, report gossip events, and schedule the next timer."""
        gossip = self.gossip
        assert gossip is not None
        out = gossip.take_packets()
        if out:
            self._cluster.send_packets(self, out)
        events = gossip.take_events()
        if events:
            if any(h.what == "report" for h in events) and self.running:
                self.report()
            self._cluster.on_gossip_events(self, events)
        due = gossip.due()
        if due < self._timer:
            self._timer = due
            self.clock.at(due, self._on_timer, self.boots, due)
