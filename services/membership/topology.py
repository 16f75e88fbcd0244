"""Orders nodes by location and latency, so that the ring crosses each host, rack and zone boundary only once.

Location labels such as `--label rack=r7` take precedence. Measured round-trip times decide the
order where the labels do not. They are rounded up to 0.5, 1, 2, 4, ... ms, because smaller
differences are noise and do not justify deviating from the order by name.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import re
import statistics
from collections.abc import Iterable, Mapping, Sequence

from reknit.config.labels import LEVELS

from .state import LocalObservations, LogState, Node

MIN_RTT_MS = 0.5  # Round-trip times below this many milliseconds count as equal.

# A node's location from coarse to fine: its `LEVELS` labels, host and name.
Place = tuple[str, ...]


@functools.lru_cache(maxsize=1 << 16)
def natural_sort_key(name: str) -> tuple[tuple[int, int, str], ...]:
    """Return a natural sort key, which orders n2 before n10."""
    parts = re.findall(r"\d+|\D+", name)
    return tuple((0, int(p), "") if p.isdigit() else (1, 0, p) for p in parts)


@dataclasses.dataclass(frozen=True, slots=True)
class Topology:
    """The locations of a job's nodes and the latencies between them."""

    # Nodes by name. An unknown node is treated as having no labels and a host of its own.
    nodes: Mapping[str, Node] = dataclasses.field(default_factory=dict)
    # Round-trip time in milliseconds, by measuring node and then by target node.
    rtt: Mapping[str, Mapping[str, float]] = dataclasses.field(default_factory=dict)

    def place(self, node: str) -> Place:
        """Return a node's location as a tuple of its region, zone, rack, host and name."""
        known = self.nodes.get(node) or Node(node, 0)
        return (*(known.labels.get(level, "") for level in LEVELS), known.host or node, node)

    def shared_levels(self, node: str, other: str) -> int:
        """Return the number of location levels that two nodes share, starting from the coarsest."""
        shared = 0
        for a, b in zip(self.place(node), self.place(other), strict=True):
            if a != b:
                break
            shared += 1
        return shared

    def order(self, nodes: Iterable[str]) -> list[str]:
        """Return nodes in ring order, keeping each zone, rack and host contiguous and low-latency groups adjacent."""
        return self._arranged(sorted(set(nodes), key=natural_sort_key), 0, closed=True)

    def _arranged(self, nodes: list[str], level: int, *, closed: bool) -> list[str]:
        if len(nodes) < 2:
            return nodes
        parts: dict[str, list[str]] = {}
        for node in nodes:
            parts.setdefault(self.place(node)[level], []).append(node)
        groups = list(parts.values())
        if len(groups) == 1:
            return self._arranged(nodes, level + 1, closed=closed)
        chain = _order_by_latency(len(groups), self._latencies(groups), closed=closed)
        return [node for i in chain for node in self._arranged(groups[i], level + 1, closed=False)]

    def _latencies(self, groups: Sequence[Sequence[str]]) -> dict[tuple[int, int], float]:
        """Return the lowest measured round-trip time between each pair of groups, keyed by their sorted indices."""
        group_of = {node: i for i, nodes in enumerate(groups) for node in nodes}
        latencies: dict[tuple[int, int], float] = {}
        for node, i in group_of.items():
            for other, ms in self.rtt.get(node, {}).items():
                j = group_of.get(other, i)
                if j != i and 0 <= ms < math.inf:
                    pair = (min(i, j), max(i, j))
                    latencies[pair] = min(round_latency(ms), latencies.get(pair, math.inf))
        return latencies


def round_latency(ms: float) -> float:
    """Round a latency in milliseconds up to 0.5, 1, 2, 4 and so on, so that measurement noise is ignored."""
    return (
        MIN_RTT_MS * 2.0 ** max(0, math.ceil(math.log2(ms / MIN_RTT_MS)))
        if ms > MIN_RTT_MS
        else MIN_RTT_MS
    )


def _order_by_latency(
    count: int, latencies: Mapping[tuple[int, int], float], *, closed: bool
) -> list[int]:
    """Order groups of nodes to minimize the latency between neighbors, using the nearest-neighbor heuristic.

    The original order is kept if its total latency is no higher. A pair that is missing from
    `latencies` gets the median latency. If `closed`, the last group connects to the first.
    """
    original = list(range(count))
    if not latencies:
        return original
    default = statistics.median(latencies.values())

    def latency(i: int, j: int) -> float:
        return latencies.get((min(i, j), max(i, j)), default)

    def length(order: Sequence[int]) -> float:
        links = zip(order, [*order[1:], order[0]] if closed else order[1:], strict=False)
        return sum(latency(i, j) for i, j in links)

    chain = [0]
    left = original[1:]
    while left:
        here = chain[-1]
        nearest = min(left, key=lambda j: (latency(here, j), j))
        left.remove(nearest)
        chain.append(nearest)
    # The closing link may be the worst of all, which one 2-opt move can fix.
    if closed and count > 3:
        first = chain[0]
        last = chain[-1]
        cost = [
            latency(a, last) + latency(b, first) - latency(a, b)
            for a, b in itertools.pairwise(chain[1:-1])
        ]
        if min(cost) < latency(last, first):
            cut = cost.index(min(cost)) + 2
            chain[cut:] = reversed(chain[cut:])
    return chain if length(chain) < length(original) else original


def build_topology(log_state: LogState, local: LocalObservations | None = None) -> Topology:
    """Return the locations of a job's nodes, including the measured latencies between them if `local` is given."""
    return Topology(log_state.nodes, local.rtt if local is not None else {})
