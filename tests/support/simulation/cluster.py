"""The simulated cluster: clock, network, broker, membership services and nodes, with fault
injection.

Example:
    cluster = Cluster(nodes=200, seed=7)
    cluster.start()
    cluster.run(5.0)
    cluster.crash(cluster.draw(2), "power")
    cluster.run(5.0)
    print(cluster.worlds)
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Sequence
from typing import Literal, TypeAlias

from reknit.config.hosts import Address
from reknit.events import JobSubmitted, WorldChanged
from reknit.network.gossip.config import TRAIN, Preset
from reknit.network.gossip.members import MemberState, MemberUpdate
from reknit.network.gossip.packets import Packet
from reknit.services.membership.decide import decide
from support.membership.watched_gossip import WatchedEvent

from .clock import Clock
from .network import Network
from .processes.broker import HOST, Broker
from .processes.log_entry import Entry
from .processes.membership_service import Reach, Reducer, SimulatedService
from .processes.node import SEEDS, Crash, Node
from .processes.training import Training, WorkerKey
from .run_hash import Trace

STORM = 5.0  # Seconds over which the nodes start in a join storm.
PACKET_OVERHEAD = 28 + 48  # Bytes that authentication, UDP and IP add to a packet.
SIZE_SAMPLE_INTERVAL = 16  # Traffic is estimated from the size of every Nth packet.
# Range of seconds until ring neighbors see the TCP reset from a killed peer.
RESETS = (0.001, 0.025)
_COMMITS = 5.0
_STEADY = frozenset({"down", "frozen", "parted", "walled"})

FaultKind: TypeAlias = Literal["down", "frozen", "parted", "walled", "lossy"]


def stream(seed: int, name: str) -> random.Random:
    """Return a named random generator, so that extra draws in one component do not affect the
    others.
    """
    return random.Random(f"{seed}/{name}")


class Cluster:
    """A simulated cluster whose behavior is fully determined by its seed."""

    def __init__(
        self,
        *,
        nodes: int,
        seed: int,
        hubs: int = 1,
        preset: Preset = TRAIN,
        reducer: Reducer = decide,
        reports_rtt: bool = False,
    ) -> None:
        self.clock = Clock()
        self.network = Network(stream(seed, "network"))
        self.broker = Broker(self.clock, self.network)
        self.trace = Trace()
        self.training = Training(self.clock, self._takes_part)
        self.preset = preset
        self.run_id = "run1"
        self.reports_rtt = reports_rtt
        self.worlds: list[tuple[float, WorldChanged]] = []
        self.messages = 0
        self.bytes = 0
        self.watchers: list[Callable[[Node, WatchedEvent], None]] = []
        self._draw = stream(seed, "faults")
        self.nodes = [Node(self, i, stream(seed, f"node/{i}")) for i in range(nodes)]
        self._at = {node.address: node for node in self.nodes}
        self._hosts = {node.address[0]: node for node in self.nodes}
        self._committed = 0
        self._since_sample = 0
        self.broker.watchers += [self._on_entry, self.training.on_world]
        self.hubs = [
            SimulatedService(
                self.broker, stream(seed, f"hub/{i}"), number=i, reach=self.reach, reducer=reducer
            )
            for i in range(hubs)
        ]

    # Startup

    def start(self, *, storm: bool = False) -> None:
        """Submit the job.

        Nodes start out connected, or join over a few seconds if `storm` is set.
        """
        spec = JobSubmitted(
            run=self.run_id,
            script="train.py",
            max_nodes=len(self.nodes),
            max_restarts=1 << 30,
            gossip="train",
        )
        self.broker.append(spec, self.run_id, None)
        if storm:
            for node in self.nodes:
                self.clock.after(STORM * self._draw.random(), self._storm_in, node)
        else:
            roster = self._roster()
            for node in self.nodes:
                node.boot(roster)
        for hub in self.hubs:
            hub.start()
        self.clock.after(_COMMITS, self._commit)

    def _storm_in(self, node: Node) -> None:
        if node.boots == 0:
            node.boot()

    def _roster(self) -> list[MemberUpdate]:
        return [
            MemberUpdate(node.name, node.boots + 1, 0, MemberState.ALIVE, *node.address, node.name)
            for node in self.nodes
        ]

    def run(self, seconds: float) -> None:
        """Advance the virtual clock."""
        self.clock.run(self.clock.now + seconds)

    def seed_addresses(self, node: Node) -> list[Address]:
        """Return the gossip addresses of a few running nodes for a booting node to contact."""
        candidates = [other.address for other in self.nodes if other.up and other is not node]
        return self._draw.sample(candidates, min(SEEDS, len(candidates)))

    # Inspection

    @property
    def world(self) -> WorldChanged | None:
        """The latest membership, or None before the first one."""
        return self.worlds[-1][1] if self.worlds else None

    def node_of(self, worker: str) -> Node:
        """Return the node that a worker runs on."""
        return self.nodes[int(worker[1:].partition("-")[0])]

    def _takes_part(self, worker_key: WorkerKey) -> bool:
        node = self.node_of(worker_key[0])
        worker = node.worker
        return (
            worker is not None
            and worker.alive
            and worker.worker_key == worker_key
            and not node.active_faults & _STEADY
        )

    def reach(self, address: str, draw: float) -> Reach:
        """Return the result of a TCP probe of `address` from the broker's host."""
        host, _, port = address.rpartition(":")
        node = self._hosts.get(host)
        if node is None or not node.powered or not self.network.is_open(HOST, node.host):
            return "silent"
        through = (1 - self.network.loss_between(HOST, node.host)) * (
            1 - self.network.loss_between(node.host, HOST)
        )
        if draw >= through:
            return "silent"
        worker = node.worker
        listens = (
            worker is not None
            and worker.alive
            and worker.registered
            and worker.address == f"{host}:{port}"
        )
        return "open" if listens else "refused"

    def _on_entry(self, entry: Entry) -> None:
        event = entry.event
        if isinstance(event, WorldChanged):
            self.worlds.append((self.clock.now, event))
            text = (
                f"world {event.generation} {event.status} {len(event.members)} "
                f"-{len(event.removed)}"
            )
            text += f" +{len(event.added)} by {event.decided_by}: {event.reason}"
            self.trace.note(self.clock.now, text, keep=True)
            self.trace.note(self.clock.now, *(m.worker for m in event.members))
        else:
            self.trace.note(self.clock.now, entry.seq, entry.kind, entry.id)

    def _commit(self) -> None:
        self.clock.after(_COMMITS, self._commit)
        world = self.training.world
        if world is None or not world.members or self.training.halted is not None:
            return
        first = self.node_of(world.members[0].worker).worker
        event = self.training.committed(self._committed)
        if event is not None and first is not None and first.alive:
            self._committed = event.last + 1
            first.link.post(event, f"committed/{event.first}")

    # Gossip packets

    def send_packets(self, node: Node, out: Sequence[tuple[Address, Packet]]) -> None:
        """Send a node's gossip packets through the simulated network."""
        self.messages += len(out)
        network, clock, at = self.network, self.clock, self._at
        source = node.address
        for address, packet in out:
            self._since_sample += 1
            if self._since_sample == SIZE_SAMPLE_INTERVAL:
                self._since_sample = 0
                self.bytes += SIZE_SAMPLE_INTERVAL * (packet.size + PACKET_OVERHEAD)
            target = at.get(address)
            if target is None or node.muted or target.muted:
                continue
            for delay in network.datagram(node.host, target.host):
                clock.after(delay, target.receive, packet, source)

    def moved(self, node: Node, address: Address) -> None:
        """Change the address at which a node receives gossip packets."""
        del self._at[node.address]
        node.address = address
        self._at[address] = node

    def on_gossip_events(self, node: Node, events: Sequence[WatchedEvent]) -> None:
        """Record a node's gossip events and pass them to the watchers."""
        for what in events:
            self.trace.note(self.clock.now, node.name, what.what, what.name)
            for watch in self.watchers:
                watch(node, what)

    # Faults

    def draw(self, number: int) -> list[Node]:
        """Pick up to `number` healthy nodes at random, sorted by index."""
        candidates = [n for n in self.nodes if n.up and not n.active_faults]
        drawn = self._draw.sample(candidates, min(number, len(candidates)))
        return sorted(drawn, key=lambda n: n.index)

    def mark_fault(self, nodes: Collection[Node], what: FaultKind) -> None:
        """Mark nodes as affected by a fault."""
        for node in nodes:
            node.active_faults.add(what)
        self.training.refresh()

    def clear_fault(self, nodes: Collection[Node], what: FaultKind) -> None:
        """Mark nodes as no longer affected by a fault."""
        for node in nodes:
            if what in node.active_faults:
                node.active_faults.discard(what)
                node.healthy_since = self.clock.now
        self.training.refresh()

    def note(self, text: str) -> None:
        """Add a line to the readable trace of the simulation."""
        self.trace.note(self.clock.now, text, keep=True)

    def crash(self, nodes: Collection[Node], how: Crash) -> None:
        """Crash nodes immediately."""
        candidates = [node for node in nodes if node.up]
        for node in candidates:
            if how == "killed":
                self._reset_ring_links(node)
            node.crash(how)
        self.mark_fault(candidates, "down")

    def restart(self, nodes: Collection[Node]) -> None:
        """Reboot nodes under the same names. Nodes that are still up lose power first."""
        for node in nodes:
            if node.up:
                node.crash("power")
            node.boot()
        self.clear_fault(nodes, "down")
        self.clear_fault(nodes, "frozen")

    def kill_worker(self, node: Node) -> None:
        """Kill a node's worker process and leave its agent running."""
        self._reset_ring_links(node)
        node.kill_worker()
        node.healthy_since = self.clock.now
        self.training.refresh()

    def _reset_ring_links(self, node: Node) -> None:
        """Deliver TCP resets to the ring neighbors of a killed worker."""
        world = self.training.world
        if world is None or world.status != "running" or node.worker is None:
            return
        names = [m.worker for m in world.members]
        if node.worker.name not in names or len(names) < 2:
            return
        at = names.index(node.worker.name)
        for peer, side in ((names[at - 1], "next"), (names[(at + 1) % len(names)], "previous")):
            worker = self.node_of(peer).worker
            if worker is not None:
                delay = self._draw.uniform(*RESETS)
                self.clock.after(delay, worker.lost_peer, node.worker.name, side)

    def freeze(self, nodes: Collection[Node], seconds: float) -> None:
        """Suspend all processes on the given nodes for `seconds`."""
        for node in nodes:
            node.freeze()
            self.clock.after(seconds, self._thaw, node, node.boots)
        self.mark_fault(nodes, "frozen")

    def _thaw(self, node: Node, boots: int) -> None:
        if node.boots == boots and node.up:
            node.thaw()
            self.clear_fault([node], "frozen")

    def part(self, nodes: Collection[Node], seconds: float) -> None:
        """Partition the given nodes from all other nodes and the broker for `seconds`."""
        hosts = [node.host for node in nodes]
        self.network.part(hosts)
        self.clock.after(seconds, self.note, "healed")
        self._fault_for(nodes, "parted", seconds, lambda: self.network.heal(hosts))

    def _fault_for(
        self, nodes: Collection[Node], what: FaultKind, seconds: float, end: Callable[[], object]
    ) -> None:
        """Mark nodes as affected by a fault for `seconds`, and then call `end`."""
        self.mark_fault(nodes, what)
        self.clock.after(seconds, end)
        self.clock.after(seconds, self.clear_fault, nodes, what)

    def block_traffic(
        self, nodes: Collection[Node], seconds: float, direction: Literal["in", "out"]
    ) -> None:
        """Block all inbound or all outbound traffic of the given nodes for `seconds`."""
        own = [node.host for node in nodes]
        others = [HOST, *(n.host for n in self.nodes if n.host not in set(own))]
        wall = (
            self.network.block(others, own)
            if direction == "in"
            else self.network.block(own, others)
        )
        self._fault_for(nodes, "walled", seconds, lambda: self.network.unblock(wall))

    def drop_inbound(self, nodes: Collection[Node], share: float, seconds: float) -> None:
        """Drop a fraction of the packets sent to the given nodes for `seconds`."""
        for node in nodes:
            self.network.ingress[node.host] = share
        self._fault_for(
            nodes,
            "lossy",
            seconds,
            lambda: [self.network.ingress.pop(node.host, None) for node in nodes],
        )

    def mute(self, nodes: Collection[Node], seconds: float) -> None:
        """Drop only the gossip packets of the given nodes for `seconds`.

        This must not cause an eviction.
        """
        for node in nodes:
            node.muted = True
            self.clock.after(seconds, setattr, node, "muted", False)

    def starve(self, nodes: Collection[Node], seconds: float | None) -> None:
        """Delay packet processing on the given nodes for `seconds` (forever if None).

        This must not cause an eviction.
        """
        for node in nodes:
            node.starved = (0.5, 2.5)
            if seconds is not None:
                self.clock.after(seconds, setattr, node, "starved", None)

    def outage(self, seconds: float) -> None:
        """Take the broker down for `seconds`."""
        self.broker.fail()
        self.clock.after(seconds, self.broker.recover)
        self.clock.after(seconds, self.note, "broker back")
