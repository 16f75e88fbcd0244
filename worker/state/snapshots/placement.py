"""Chooses the node that holds the replicas of each node's snapshots. All functions are pure.

That node is called the *holder*. For example, nodes A, B and C are in one zone, and D in a second:

1. The *balanced* placement gives each node one replica. A and C hold each other's, as do B and D.
2. The loss of the first zone would destroy both copies of A and C. The *separated* placement
   therefore moves their replicas to D. It is used only if it fits into all memory budgets.
3. If a holder is leaving the job, its replicas move to remaining nodes that have enough memory.
"""

from __future__ import annotations

import bisect
import collections
import dataclasses
import heapq
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

MAX_COPIES_PER_PART = 3
"""The number of copies of a part (one rank's share of a snapshot) that a node may hold.

Two snapshots alternate. A third copy exists while a replica arrives, or while a slow checkpoint is
being written.
"""
# A part can grow by about 1.6% plus one page before its file must be enlarged.
_HEADROOM_DIVISOR = 64
_MIN_HEADROOM = 4096


def headroom(size: int) -> int:
    """Return the bytes that a snapshot file reserves so that the metadata of its part can grow."""
    return size // _HEADROOM_DIVISOR + _MIN_HEADROOM


class Demand(NamedTuple):
    """One rank's needs, which the caller combines into a `NodeDemand`. Sizes are in bytes."""

    size: int  # Its part of one snapshot.
    leaving: bool  # Whether its node is about to leave the job.
    budget: int  # The memory that all snapshots on its node may take.

    def is_close_to(self, other: Demand) -> bool:
        """Return whether a placement for this demand also serves the other one."""
        has_similar_size = abs(other.size - self.size) <= headroom(self.size)
        return has_similar_size and (other.leaving, other.budget) == (self.leaving, self.budget)


@dataclasses.dataclass(frozen=True, slots=True)
class NodeDemand:
    """What the placement needs to know about a node. Sizes are in bytes."""

    name: str
    size: int  # Its ranks' parts of one snapshot.
    budget: int  # The memory that its own snapshots and the replicas that it holds may take.
    location: tuple[str, ...] = ()  # Its region, zone and rack.
    leaving: bool = False  # Whether it is about to leave the job.


@dataclasses.dataclass(frozen=True, slots=True)
class Placement:
    """Where the replicas go, and how much memory that takes.

    Both mappings are keyed by the names of nodes.
    """

    holders: dict[str, str]  # A node without an entry has no replica.
    needed_bytes: dict[str, int]


def place_replicas(nodes: Sequence[NodeDemand]) -> Placement:
    """Return the safest placement that fits into the nodes' budgets, or else the balanced one.

    The balanced placement may exceed a budget too, so the caller must check ``needed_bytes``. Each
    rank computes the placement independently, so the result must be deterministic.

    Args:
        nodes: The nodes in rank order.
    """
    balanced = _balanced_placement(nodes)
    for holders in _separated_placements(balanced):
        needed_bytes = _memory_needed(nodes, holders)
        if all(needed_bytes[node.name] <= node.budget for node in nodes):
            return _avoid_leaving(holders, needed_bytes)
    return _avoid_leaving(balanced, _memory_needed(nodes, balanced))


def _memory_needed(
    nodes: Sequence[NodeDemand], holders: Mapping[NodeDemand, NodeDemand]
) -> dict[str, int]:
    """Return the bytes that each node needs for its parts and for the replicas that it holds."""
    needed_bytes = {node.name: MAX_COPIES_PER_PART * node.size for node in nodes}
    for node, holder in holders.items():
        needed_bytes[holder.name] += MAX_COPIES_PER_PART * node.size
    return needed_bytes


def _balanced_placement(nodes: Sequence[NodeDemand]) -> dict[NodeDemand, NodeDemand]:
    """Map each node to the one that is half of the nodes away, in the order of their locations.

    The opposite node is outside every zone and rack that has at most half of the nodes. Without
    labels, that is still likely.
    """
    if len(nodes) == 1:
        return {}
    ordered = sorted(nodes, key=lambda node: node.location)
    half = len(ordered) // 2
    return dict(zip(ordered, ordered[half:] + ordered[:half], strict=True))


def _separated_placements(
    balanced: Mapping[NodeDemand, NodeDemand],
) -> Iterator[dict[NodeDemand, NodeDemand]]:
    """Yield placements that put each replica into a different region, then zone, then rack."""
    levels = min((len(node.location) for node in balanced), default=0)
    for depth in range(1, levels + 1):
        if len({node.location[:depth] for node in balanced}) > 1:
            yield _separate(balanced, depth)


def _separate(
    balanced: Mapping[NodeDemand, NodeDemand], depth: int
) -> dict[NodeDemand, NodeDemand]:
    """Move each replica that is in its node's location to the least loaded node outside it.

    Only the first ``depth`` labels of a location count. They must not be equal on all nodes.
    """
    holders = {
        node: holder
        for node, holder in balanced.items()
        if node.location[:depth] != holder.location[:depth]
    }
    replica_counts = collections.Counter(holder.name for holder in holders.values())
    remaining = [node for node in balanced if node not in holders]
    # Only a location with more than half of the nodes is opposite to itself, so there is at most
    # one.
    crowded = {node.location[:depth] for node in remaining}
    # A heap of the possible holders, with the fewest replicas first. The index breaks ties.
    outside = [
        (replica_counts[node.name], index, node)
        for index, node in enumerate(balanced)
        if node.location[:depth] not in crowded
    ]
    heapq.heapify(outside)
    for node in remaining:
        count, index, holder = outside[0]
        holders[node] = holder
        heapq.heapreplace(outside, (count + 1, index, holder))
    return holders


def _avoid_leaving(
    holders: Mapping[NodeDemand, NodeDemand], initial_bytes: Mapping[str, int]
) -> Placement:
    """Move the replicas whose holders are leaving to nodes that stay.

    The ranks stop after this snapshot, so a moved replica needs only one copy. Its previous holder
    is still charged for it, because that node keeps the older copies until it leaves. If no node
    has enough memory, the replica is omitted.
    """
    nodes = holders.keys()  # With two or more nodes, every node has a holder.
    needed_bytes = dict(initial_bytes)
    holder_names = {
        node.name: holder.name for node, holder in holders.items() if not holder.leaving
    }

    def memory_load(node: NodeDemand) -> tuple[int, str]:
        return needed_bytes[node.name], node.name

    # By location, least loaded first.
    staying: dict[tuple[str, ...], list[NodeDemand]] = collections.defaultdict(list)
    for node in sorted(nodes, key=memory_load):
        if not node.leaving:
            staying[node.location].append(node)

    # A node that leaves has priority, because its replica is the only copy that remains.
    unplaced = [node for node in nodes if node.name not in holder_names]
    unplaced.sort(key=lambda node: not node.leaving)
    for node in unplaced:
        choices = _holders_with_space(node, staying, needed_bytes)
        if not choices:
            continue
        remote = [choice for choice in choices if choice.location != node.location]
        holder = min(remote or choices, key=memory_load)
        holder_names[node.name] = holder.name
        # The holder's load changes, so it is inserted again to keep the list sorted.
        staying[holder.location].remove(holder)
        needed_bytes[holder.name] += node.size
        bisect.insort(staying[holder.location], holder, key=memory_load)
    return Placement(holder_names, needed_bytes)


def _holders_with_space(
    node: NodeDemand,
    by_location: Mapping[tuple[str, ...], list[NodeDemand]],
    needed_bytes: Mapping[str, int],
) -> list[NodeDemand]:
    """Return the first node in each location whose budget allows a replica of ``node``."""
    choices = []
    for candidates in by_location.values():
        for candidate in candidates:
            if (
                candidate is not node
                and needed_bytes[candidate.name] + node.size <= candidate.budget
            ):
                choices.append(candidate)
                break
    return choices
