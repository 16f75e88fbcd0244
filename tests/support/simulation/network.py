"""A simulated network with latency, loss, duplication, reordering, one-way blocks and partitions.

Hosts are integers. Nodes count up from 0, and the broker and the membership services have negative
numbers. Datagrams can be lost, duplicated or reordered. TCP streams lose no data: a lost segment is
retransmitted and delays the segments behind it. A blocked path stalls a stream until the path is
restored.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Collection

LATENCY = (0.001, 0.003)  # Range of the uniformly distributed one-way latency in seconds.
# Range of the latency between the broker and the services, which share a host.
NEAR = (0.0001, 0.0003)
RETRANSMIT = 0.2  # Seconds until the first retransmission, which is the minimum timeout on Linux.
# Seconds between further retransmissions, which are triggered by the next heartbeat.
FOLLOWING = 0.25
REORDER = (0.0, 0.02)  # Range of the extra delay of a reordered datagram in seconds.
_MOST_LOSSES = 40
_BLOCKED = 1.0


@dataclasses.dataclass(frozen=True, slots=True)
class FirewallRule:
    """A firewall rule that blocks traffic from one set of hosts to another, in that direction
    only.
    """

    sources: frozenset[int]
    targets: frozenset[int]


class Network:
    """Decides the delay, loss and duplication of each simulated packet."""

    def __init__(self, rng: random.Random) -> None:
        self._random = rng.random
        self.loss = 0.0
        self.duplication = 0.0
        self.reorder = 0.0
        self.ingress: dict[int, float] = {}
        self._sides: dict[int, int] = {}
        self._walls: list[FirewallRule] = []

    # Faults

    def part(self, hosts: Collection[int], side: int = 1) -> None:
        """Move hosts to one side of a partition, where they can reach only hosts on the same
        side.
        """
        self._sides.update(dict.fromkeys(hosts, side))

    def heal(self, hosts: Collection[int]) -> None:
        """Remove hosts from their partition."""
        for host in hosts:
            self._sides.pop(host, None)

    def block(self, sources: Collection[int], targets: Collection[int]) -> FirewallRule:
        """Block traffic from `sources` to `targets`, and return the rule to pass to `unblock`."""
        wall = FirewallRule(frozenset(sources), frozenset(targets))
        self._walls.append(wall)
        return wall

    def unblock(self, wall: FirewallRule) -> None:
        """Remove a firewall rule."""
        self._walls.remove(wall)

    # Packet delivery

    def loss_between(self, source: int, target: int) -> float:
        """Return the fraction of packets lost from `source` to `target`, which is 1 for a blocked
        path.
        """
        sides = self._sides
        if sides and sides.get(source, 0) != sides.get(target, 0):
            return _BLOCKED
        for wall in self._walls:
            if source in wall.sources and target in wall.targets:
                return _BLOCKED
        loss = self.loss
        if self.ingress:
            loss = 1.0 - (1.0 - loss) * (1.0 - self.ingress.get(target, 0.0))
        return loss

    def is_open(self, source: int, target: int) -> bool:
        """Return whether packets can pass in both directions, so that a TCP stream makes
        progress.
        """
        return (
            self.loss_between(source, target) < _BLOCKED
            and self.loss_between(target, source) < _BLOCKED
        )

    def datagram(self, source: int, target: int) -> tuple[float, ...]:
        """Return the delay in seconds of each delivered copy of a datagram.

        There are zero, one or two copies.
        """
        draw = self._random
        loss = self.loss_between(source, target)
        if loss and draw() < loss:
            return ()
        delay = LATENCY[0] + (LATENCY[1] - LATENCY[0]) * draw()
        if self.reorder and draw() < self.reorder:
            delay += REORDER[0] + (REORDER[1] - REORDER[0]) * draw()
        if self.duplication and draw() < self.duplication:
            return delay, delay + LATENCY[1] * draw()
        return (delay,)

    def segment(self, source: int, target: int) -> float:
        """Return the delay in seconds of a TCP message on an open path, including
        retransmissions.
        """
        draw = self._random
        if source < 0 and target < 0:
            return NEAR[0] + (NEAR[1] - NEAR[0]) * draw()
        delay = LATENCY[0] + (LATENCY[1] - LATENCY[0]) * draw()
        loss = self.loss_between(source, target)
        if loss and draw() < loss:
            delay += RETRANSMIT
            for _ in range(_MOST_LOSSES):
                if draw() >= loss:
                    break
                delay += FOLLOWING
        return delay
