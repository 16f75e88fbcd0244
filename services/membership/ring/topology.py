"""Orders nodes so that the ring crosses each host, rack and zone boundary only once.

Location labels such as `--label rack=r7` take precedence. Measured round-trip times decide the
order where the labels do not. They are rounded up to 0.5, 1, 2, 4, ... ms, because smaller
differences are noise and do not justify deviating from the alphabetical order.
"""

from __future__ import annotations

import functools
import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec import Struct

from reknit.config.hosts import LEVELS
from reknit.services.membership.state import Node, natural_sort_key

MIN_RTT_MS = 0.5  # Round-trip times below this many milliseconds count as equal.

# A node's location from coarse to fine: its `LEVELS` labels, host and name.
Place = tuple[str, ...]


class Topology(Struct, frozen=True):
    """The locations of a job's nodes and the latencies between them."""

    # Keyed by node name. An unknown node is treated as having no labels and a separate host.
    nodes: Mapping[str, Node] = {}
    # Round-trip time in milliseconds, by measuring node and then by target node.
    rtt: Mapping[str, Mapping[str, float]] = {}

    def place(self, node: str) -> Place:
        """Return a node's location as a tuple of its region, zone, rack, host and name."""
        record = self.nodes.get(node) or Node(node, nproc=0)
        labels = [record.labels.get(level, "") for level in LEVELS]
        host = record.host or node
        return (*labels, host, node)

    def shared_levels(self, node: str, other: str) -> int:
        """Return the number of location levels that two nodes share, starting from the coarsest."""
        shared = 0
        for label, other_label in zip(self.place(node), self.place(other), strict=True):
            if label != other_label:
                break
            shared += 1
        return shared

    def order(self, nodes: Iterable[str]) -> list[str]:
        """Return nodes in ring order.

        Each zone, rack and host is contiguous, and groups with a low latency are adjacent.
        """
        return self._arranged(sorted(set(nodes), key=natural_sort_key), 0, closed=True)

    def _arranged(self, nodes: list[str], level: int, *, closed: bool) -> list[str]:
        """Group nodes by element `level` of their `Place`, order the groups, and recurse into each.

        `closed` specifies that the nodes form the whole ring, so that the last connects to the
        first.
        """
        if len(nodes) < 2:
            return nodes
        parts: dict[str, list[str]] = {}
        for node in nodes:
            parts.setdefault(self.place(node)[level], []).append(node)
        groups = list(parts.values())
        if len(groups) == 1:
            return self._arranged(nodes, level + 1, closed=closed)

        ordered = []
        for index in _order_by_latency(len(groups), self._latencies(groups), closed=closed):
            ordered += self._arranged(groups[index], level + 1, closed=False)
        return ordered

    def _latencies(self, groups: Sequence[Sequence[str]]) -> dict[frozenset[int], float]:
        """Return the lowest round-trip time between each pair of groups, by their indices."""
        group_of = {node: i for i, nodes in enumerate(groups) for node in nodes}
        latencies: dict[frozenset[int], float] = {}
        for node, i in group_of.items():
            for other, ms in self.rtt.get(node, {}).items():
                j = group_of.get(other, i)
                if j != i and 0 <= ms < math.inf:
                    pair = frozenset((i, j))
                    latencies[pair] = min(round_latency(ms), latencies.get(pair, math.inf))
        return latencies


def round_latency(ms: float) -> float:
    """Round a latency up to 0.5, 1, 2, 4, ... ms, so that measurement noise is ignored."""
    if ms <= MIN_RTT_MS:
        return MIN_RTT_MS
    return MIN_RTT_MS * 2.0 ** math.ceil(math.log2(ms / MIN_RTT_MS))


def _order_by_latency(
    count: int, latencies: Mapping[frozenset[int], float], *, closed: bool
) -> list[int]:
    """Order groups of nodes by repeatedly appending the group with the lowest latency.

    The original order is kept if its total latency is no higher. A pair that is missing from
    `latencies` gets the median latency. If `closed`, the last group connects to the first.
    """
    original = list(range(count))
    if not latencies:
        return original
    default = statistics.median(latencies.values())

    def latency(i: int, j: int) -> float:
        return latencies.get(frozenset((i, j)), default)

    def length(order: Sequence[int]) -> float:
        if closed:
            order = [*order, order[0]]
        return sum(latency(i, j) for i, j in itertools.pairwise(order))

    chain = [0]
    unvisited = original[1:]
    while unvisited:
        nearest = min(unvisited, key=functools.partial(latency, chain[-1]))
        unvisited.remove(nearest)
        chain.append(nearest)

    if closed:
        chain = _improve_closing_link(chain, latency)
    return chain if length(chain) < length(original) else original


def _improve_closing_link(ring: list[int], latency: Callable[[int, int], float]) -> list[int]:
    """Reverse the tail of a ring if that lowers its total latency (one 2-opt move).

    The greedy order ignores the link from its last group to its first. Cutting A B C D E before C
    gives A B E D C, which replaces the links B-C and E-A with B-E and C-A.
    """
    first, last = ring[0], ring[-1]

    def cost(cut: int) -> float:
        left, right = ring[cut - 1], ring[cut]
        return latency(left, last) + latency(right, first) - latency(left, right)

    # The links change only if both sides of the cut have at least two groups.
    best_cut = min(range(2, len(ring) - 1), key=cost, default=None)
    if best_cut is None or cost(best_cut) >= latency(last, first):
        return ring
    return [*ring[:best_cut], *reversed(ring[best_cut:])]
