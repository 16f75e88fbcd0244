"""Chooses the node that holds the replicas of each node's snapshots. All functions are pure."""

from __future__ import annotations

import bisect
import collections
import dataclasses
import heapq
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

COPIES = 3
"""The copies of a part that a node may hold.

Two snapshots alternate. A third copy exists while a replica arrives, or while a slow checkpoint is
being written.
"""
_HEADROOM_DIVISOR = 64
_MIN_HEADROOM = 4096


def headroom(size: int) -> int:
    """Return the bytes that a snapshot file reserves so that the metadata of its part can grow."""
    return size // _HEADROOM_DIVISOR + _MIN_HEADROOM


class Demand(NamedTuple):
    """One rank's input to the placement. Sizes are in bytes."""

    size: int  # Its part of one snapshot.
    leaving: bool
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
    budget: int
    location: tuple[str, ...] = ()  # Its region, zone and rack.
    leaving: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Placement:
    """Where the replicas go, and how much memory that takes.

    Both mappings are keyed by the names of nodes.
    """

    holders: dict[str, str]  # A node without an entry has no replica.
    needed: dict[str, int]


def place_replicas(nodes: Sequence[NodeDemand], *, own_copies: int = COPIES) -> Placement:
    """Return the safest placement that fits into the nodes' budgets, or else the balanced one.

    Args:
        nodes: The nodes in rank order.
        own_copies: The number of copies of its own parts that a node may have to hold.
    """
    for holders in _candidates(nodes):
        needed = {node.name: own_copies * node.size for node in nodes}
        for node, holder in holders.items():
            needed[holder.name] += COPIES * node.size
        if all(needed[node.name] <= node.budget for node in nodes):
            break
    return _avoid_leaving(holders, needed)


def _candidates(nodes: Sequence[NodeDemand]) -> Iterator[dict[NodeDemand, NodeDemand]]:
    """Yield placements that separate regions, zones and racks, and finally a balanced one."""
    if len(nodes) == 1:
        yield {}
        return

    ordered = sorted(nodes, key=lambda node: node.location)
    half = len(ordered) // 2
    # The opposite node is outside every zone and rack that has at most half of the nodes. Without
    # labels, that is still likely.
    opposite = dict(zip(ordered, ordered[half:] + ordered[:half], strict=True))
    for depth in range(1, len(ordered[0].location) + 1):
        if len({node.location[:depth] for node in nodes}) > 1:
            yield _separate(opposite, depth)
    yield opposite


def _separate(
    opposite: Mapping[NodeDemand, NodeDemand], depth: int
) -> dict[NodeDemand, NodeDemand]:
    """Move each replica that is in its node's location to the least loaded node outside it.

    Only the first ``depth`` labels of a location count.
    """
    holders = {
        node: holder
        for node, holder in opposite.items()
        if node.location[:depth] != holder.location[:depth]
    }
    load = collections.Counter(holder.name for holder in holders.values())
    remaining = [node for node in opposite if node not in holders]
    # Only a location with more than half of the nodes is opposite to itself, so there is at most
    # one.
    crowded = {node.location[:depth] for node in remaining}
    outside = [
        (load[node.name], index, node)
        for index, node in enumerate(opposite)
        if node.location[:depth] not in crowded
    ]
    heapq.heapify(outside)
    for node in remaining:
        count, index, holder = outside[0]
        holders[node] = holder
        heapq.heapreplace(outside, (count + 1, index, holder))
    return holders


def _avoid_leaving(holders: Mapping[NodeDemand, NodeDemand], needed: dict[str, int]) -> Placement:
    """Redirect the replicas for nodes that leave.

    The ranks stop after this snapshot, so each needs only one copy.
    """
    names = {node.name: holder.name for node, holder in holders.items() if not holder.leaving}

    def load(node: NodeDemand) -> tuple[int, str]:
        return needed[node.name], node.name

    # By location, least loaded first.
    staying: dict[tuple[str, ...], list[NodeDemand]] = collections.defaultdict(list)
    for node in sorted(holders, key=load):
        if not node.leaving:
            staying[node.location].append(node)

    # A node that leaves has priority, because its replica is the only copy that remains.
    unplaced = [node for node in holders if node.name not in names]
    unplaced.sort(key=lambda node: not node.leaving)
    for node in unplaced:
        choices = _holders_with_space(node, staying, needed)
        if not choices:
            continue
        remote = [choice for choice in choices if choice.location != node.location]
        holder = min(remote or choices, key=load)
        names[node.name] = holder.name
        staying[holder.location].remove(holder)
        needed[holder.name] += node.size
        bisect.insort(staying[holder.location], holder, key=load)
    return Placement(names, needed)


def _holders_with_space(
    node: NodeDemand,
    by_location: Mapping[tuple[str, ...], list[NodeDemand]],
    needed: Mapping[str, int],
) -> list[NodeDemand]:
    """Return the first node in each location whose budget allows a replica of ``node``."""
    choices = []
    for candidates in by_location.values():
        for candidate in candidates:
            if candidate is not node and needed[candidate.name] + node.size <= candidate.budget:
                choices.append(candidate)
                break
    return choices
