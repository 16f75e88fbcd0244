"""Agrees among the ranks on the nodes that hold the replicas of their snapshots."""

from __future__ import annotations

import collections
from collections.abc import Sequence

from reknit.config.child_process_env import RunContext
from reknit.worker.state.group import Group

from .inherited import InheritedSnapshots, Inventory
from .placement import Demand, NodeDemand, place_replicas
from .store import describe_shortage, memory_budget


class ReplicaPlanner:
    """Chooses the node for this rank's replicas, and checks the memory budgets of all nodes.

    A placement that fits is reused while the ``Demand`` of every rank stays nearly the same.
    """

    def __init__(self, group: Group, inherited: InheritedSnapshots, context: RunContext) -> None:
        self._group = group
        self._inherited = inherited
        self._context = context
        self._budget: int | None = None  # The cached result of `_memory_budget`.
        # The demand for which `holder` was chosen, or None if a new placement is needed.
        self._placed_demand: Demand | None = None
        # The node that receives this rank's replicas, if any.
        self.holder: Inventory | None = None

    def plan(self, size: int, *, leaving: bool) -> str | None:
        """Update ``holder``, and return a description of any node's memory shortage.

        Every call runs a collective, and all ranks get the same result.

        Args:
            size: The size of this rank's part of the next snapshot, in bytes.
            leaving: Whether this node is leaving the job.
        """
        demand = Demand(size, leaving, self._memory_budget())
        has_placement = self._placed_demand is not None and self._placed_demand.is_close_to(demand)
        if self._group.is_true_on_all(has_placement):
            return None

        self._placed_demand = None
        nodes = self._node_demands(self._group.all_gather(demand, Demand))
        placement = place_replicas(nodes)
        inventories = {inventory.node: inventory for inventory in self._inherited.inventories}
        holder = placement.holders.get(self._context.node)
        self.holder = None if holder is None else inventories[holder]

        for node in nodes:
            needed = placement.needed_bytes[node.name]
            if needed > node.budget:
                return describe_shortage(node.name, needed, node.budget)
        self._placed_demand = demand
        return None

    def _memory_budget(self) -> int:
        """Return the bytes that this node's snapshots may take.

        It is measured only once, because this attempt's own snapshots reduce the free memory.
        """
        if self._budget is None:
            self._budget = memory_budget(self._context.snapshot_memory, self._inherited.descriptors)
        return self._budget

    def _node_demands(self, gathered: Sequence[Demand]) -> list[NodeDemand]:
        """Combine each rank's part size, leaving flag and memory budget by node."""
        by_node = collections.defaultdict(list)
        for inventory, demand in zip(self._inherited.inventories, gathered, strict=True):
            by_node[inventory.node, inventory.location].append(demand)
        return [
            NodeDemand(
                name=name,
                size=sum(demand.size for demand in demands),
                budget=min(demand.budget for demand in demands),
                location=location,
                leaving=any(demand.leaving for demand in demands),
            )
            for (name, location), demands in by_node.items()
        ]
