"""A seeded virtual-time network of gossip nodes with packet delay, loss and partitions."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from reknit.config.hosts import Address
from reknit.network.gossip.config import TRAIN, LocalNode, Preset
from reknit.network.gossip.members import MemberUpdate
from reknit.network.gossip.packets import Packet
from reknit.network.gossip.protocol import Gossip
from support.membership.watched_gossip import WatchedEvent, WatchedGossip
from support.simulation.clock import Clock
from support.simulation.network import Network

PORT = 7000


def address(name: str) -> Address:
    """Return a node's gossip address, which uses the node name as the host name."""
    return name, PORT


@dataclass
class Net:
    """A set of named gossip nodes driven by one virtual clock."""

    seed: int = 0
    preset: Preset = TRAIN
    loss: float = 0.0
    nodes: dict[str, Gossip] = field(default_factory=dict)
    events: list[tuple[float, str, WatchedEvent]] = field(default_factory=list)
    passes: Callable[[str, str], bool] = lambda _a, _b: True
    """Returns whether a packet can travel from the first node to the second."""
    stopped: set[str] = field(default_factory=set)
    sent: int = 0

    def __post_init__(self) -> None:
        self._rng = random.Random(self.seed)
        self._clock = Clock()
        self._network = Network(self._rng)
        self._network.loss = self.loss
        self._wakes: dict[str, float] = {}

    @property
    def now(self) -> float:
        return self._clock.now

    def add(
        self,
        name: str,
        *,
        epoch: int = 1,
        known: Iterable[MemberUpdate] = (),
        seeds: Iterable[str] = (),
    ) -> Gossip:
        """Start a gossip node."""
        node = WatchedGossip(
            LocalNode(name, epoch, address(name)),
            preset=self.preset,
            seed=self._rng.randrange(2**32),
            now=self.now,
            members=known,
        )
        node.join(map(address, seeds))
        self.nodes[name] = node
        self.stopped.discard(name)
        self._flush(name)
        return node

    def add_many(self, size: int) -> list[str]:
        """Start `size` nodes that already know each other."""
        names = [f"n{i}" for i in range(size)]
        known = [MemberUpdate(name, 1, 0, 0, *address(name), name) for name in names]
        for name in names:
            self.add(name, known=known)
        return names

    def run(self, seconds: float) -> None:
        """Advance the virtual clock."""
        self._clock.run(self.now + seconds)

    def until(self, condition: Callable[[], bool], timeout: float = 120.0) -> float:
        """Advance the virtual clock until `condition` is true, and return the elapsed seconds."""
        start = self.now
        while not condition():
            assert self.now - start < timeout, f"condition not met within {timeout} s"
            self.run(0.05)
        return self.now - start

    def crash(self, *names: str) -> None:
        """Remove nodes without notifying their peers."""
        for name in names:
            del self.nodes[name]

    def agree(self) -> bool:
        """Return whether all running nodes have the same view and that view lists exactly the
        running nodes.
        """
        return len({n.view.digest for n in self.nodes.values()}) == 1 and all(
            set(n.view.names) == set(self.nodes) for n in self.nodes.values()
        )

    def events_of(self, kind: str) -> list[tuple[str, str]]:
        """Return the (reporter, subject) pair of each gossip event of the given kind, in order."""
        return [(reporter, h.name) for _, reporter, h in self.events if h.what == kind]

    def _flush(self, name: str) -> None:
        node = self.nodes[name]
        for (to, _), packet in node.take_packets():
            self.sent += 1
            if self.passes(name, to):
                # All paths are alike; `passes` does the partitioning.
                for delay in self._network.datagram(0, 0):
                    self._clock.after(delay, self._deliver, to, packet, name)
        self.events += [(self.now, name, h) for h in node.take_events()]
        self._wake(name, max(node.due(), self.now))

    def _wake(self, name: str, at: float) -> None:
        if self._wakes.get(name) != at or at == self.now:
            self._wakes[name] = at
            self._clock.at(at, self._on_timer, name)

    def _deliver(self, name: str, packet: Packet, sender: str) -> None:
        if name in self.nodes and name not in self.stopped:
            self.nodes[name].on_packet(self.now, packet, address(sender))
            self._flush(name)

    def _on_timer(self, name: str) -> None:
        if name not in self.nodes:
            return
        if name in self.stopped:
            self._wake(name, self.now + 0.05)
        elif self._wakes.get(name) == self.now:  # Otherwise the timer has been rescheduled.
            if self.nodes[name].due() <= self.now + 1e-9:
                self.nodes[name].on_timer(self.now)
            self._flush(name)
