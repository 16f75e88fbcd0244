"""A network of gossip cores in virtual time: packets as objects or sealed, delay, loss, cuts. Seeded."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from reknit.config.address import Address
from reknit.gossip.config import TRAIN, Preset, Self
from reknit.gossip.dissemination import Happening
from reknit.gossip.members import Roster, Rumour, shared
from reknit.gossip.messages import Packet
from reknit.gossip.protocol import Gossip
from support.simulation.clock import Clock
from support.simulation.network import Network

PORT = 7000


def address(name: str) -> Address:
    """Where a node listens in this network: the host has its name."""
    return name, PORT


def roster(names: Iterable[str]) -> Roster:
    """Nodes that all know each other from the start."""
    entries = {n: Rumour(n, 1, 0, 0, *address(n), n) for n in names}
    digest = 0
    for rumour in entries.values():
        digest ^= rumour.digest()
    return shared(entries, digest)


@dataclass
class Net:
    """Nodes by name, all driven by one queue of virtual events."""

    seed: int = 0
    preset: Preset = TRAIN
    loss: float = 0.0
    nodes: dict[str, Gossip] = field(default_factory=dict)
    happened: list[tuple[float, str, Happening]] = field(default_factory=list)
    passes: Callable[[str, str], bool] = lambda _a, _b: True
    """May a packet go from one node to the other?"""
    stopped: set[str] = field(default_factory=set)
    sent: int = 0

    def __post_init__(self) -> None:
        self._chance = random.Random(self.seed)
        self._clock = Clock()
        self._network = Network(self._chance)
        self._network.loss = self.loss
        self._wakes: dict[str, float] = {}

    @property
    def now(self) -> float:
        return self._clock.now

    def add(self, name: str, *, epoch: int = 1, known: Roster | None = None, seeds: Iterable[str] = ()) -> Gossip:
        """Start a node."""
        node = Gossip(
            Self(name, epoch, address(name)),
            preset=self.preset,
            seed=self._chance.randrange(2**32),
            now=self.now,
            seeds=[address(s) for s in seeds],
            roster=known,
        )
        self.nodes[name] = node
        self.stopped.discard(name)
        self._flush(name)
        return node

    def crowd(self, size: int) -> list[str]:
        """Start so many nodes that know each other."""
        names = [f"n{i}" for i in range(size)]
        known = roster(names)
        for name in names:
            self.add(name, known=known)
        return names

    def run(self, seconds: float) -> None:
        """Let time pass."""
        self._clock.run(self.now + seconds)

    def until(self, true: Callable[[], bool], most: float = 120.0) -> float:
        """Let time pass until something holds; returns how long that took, fails if it takes longer than that."""
        began = self.now
        while not true():
            assert self.now - began < most, "it never came true"
            self.run(0.05)
        return self.now - began

    def crash(self, *names: str) -> None:
        """End nodes without a word."""
        for name in names:
            del self.nodes[name]

    def agree(self) -> bool:
        """Do all who run hold the same view, of exactly those who run?"""
        return len({n.view.digest for n in self.nodes.values()}) == 1 and all(
            set(n.view.names()) == set(self.nodes) for n in self.nodes.values()
        )

    def said(self, what: str) -> list[tuple[str, str]]:
        """Who said that of whom, in order."""
        return [(who, h.name) for _, who, h in self.happened if h.what == what]

    def _flush(self, name: str) -> None:
        node = self.nodes[name]
        for (to, _), packet in node.transmit():
            self.sent += 1
            if self.passes(name, to):
                for delay in self._network.datagram(0, 0):  # All paths are alike; `passes` does the partitioning.
                    self._clock.after(delay, self._deliver, to, packet, name)
        self.happened += [(self.now, name, h) for h in node.happened()]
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
