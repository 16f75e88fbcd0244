"""Decides which node keeps the replicas of each node's parts. This module is pure.

Each rank computes the placement independently, so all results must be deterministic.
"""

from __future__ import annotations

import bisect
import collections
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from reknit.worker.state.snapshots.parts import MAX_COPIES_PER_PART


class NodeDemand(NamedTuple):
    """What the placement of replicas needs to know about a node. Sizes are in bytes."""

    name: str
    size: int  # Its ranks' parts of one snapshot.
    budget: int  # The memory that its own snapshots and the replicas that it holds may take.
    location: tuple[str, ...] = ()  # Its region, zone and rack.
    leaving: bool = False  # Whether it is about to leave the job.


class Placement(NamedTuple):
    """The node that holds each node's replicas, if any, and the memory that each needs."""

    holders: dict[str, str]
    needed_bytes: dict[str, int]


def place_replicas(nodes: Sequence[NodeDemand]) -> Placement:
    """Return the safest placement that fits into the budgets, or else one that exceeds them."""
    for holders in _safest_first(nodes):
        needed = {node.name: MAX_COPIES_PER_PART * node.size for node in nodes}
        for node, holder in holders.items():
            needed[holder.name] += MAX_COPIES_PER_PART * node.size
        if all(needed[node.name] <= node.budget for node in nodes):
            break
    return _avoid_leaving(holders, needed)


def _safest_first(nodes: Sequence[NodeDemand]) -> Iterator[dict[NodeDemand, NodeDemand]]:
    """Yield holders that are in another region, then zone, then rack, and finally balanced ones."""
    # The node that is half of the nodes away is outside every location that has at most half of
    # them. Without labels, that is still likely.
    ordered = sorted(nodes, key=lambda node: node.location)
    half = len(nodes) // 2
    balanced = dict(zip(ordered, ordered[half:] + ordered[:half], strict=True)) if half else {}
    for level in range(len(nodes[0].location)):
        area = {node: node.location[: level + 1] for node in nodes}
        exposed = [node for node, holder in balanced.items() if area[node] == area[holder]]
        crowded = {area[node] for node in exposed}  # At most one has more than half of the nodes.
        if outside := [node for node in ordered if area[node] not in crowded]:
            yield balanced | dict(zip(exposed, itertools.cycle(outside)))
    yield balanced


def _avoid_leaving(holders: Mapping[NodeDemand, NodeDemand], needed: dict[str, int]) -> Placement:
    """Move the replicas whose holders are leaving to nodes that stay and have enough memory.

    The ranks stop after this snapshot, so a moved replica needs only one copy. Its previous holder
    is still charged for it, because that node keeps the older copies until it leaves.
    """

    def load(node: NodeDemand) -> tuple[int, str]:
        return needed[node.name], node.name

    staying = collections.defaultdict(list)  # By location, least loaded first.
    for node in sorted(holders, key=load):
        if not node.leaving:
            staying[node.location].append(node)

    names = {}
    # A node that leaves has priority, because its replica is the only copy that remains.
    for node in sorted(holders, key=lambda node: not node.leaving):
        holder = holders[node]
        if holder.leaving:
            choices = []
            for candidates in staying.values():
                for other in candidates:
                    if other is not node and needed[other.name] + node.size <= other.budget:
                        choices.append((other.location == node.location, load(other), other))
                        break
            if not choices:
                continue
            *_, holder = min(choices)
            staying[holder.location].remove(holder)
            needed[holder.name] += node.size
            bisect.insort(staying[holder.location], holder, key=load)
        names[node.name] = holder.name
    return Placement(names, needed)
