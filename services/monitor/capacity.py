"""Computes how many workers a job's nodes can run, and how many nodes a worker count needs."""

from __future__ import annotations

import math

from reknit.config.scaling_goal import Goal
from reknit.job.run import sizes

from .scaling_policy import Bounds
from .state import View

# Memory needed for a new worker, as a multiple of the largest worker's memory.
MEMORY_HEADROOM = 1.25


def usable_sizes(view: View, now: float) -> list[int]:
    """Return the usable world sizes of whole nodes, ignoring limits that end with the epoch."""
    spec = view.status.spec
    assert spec is not None
    limits = sizes.without_temporary(
        sizes.in_effect(view.status.size_limits, view.broker_time(now))
    )
    permitted = (nodes * spec.nproc_per_node for nodes in spec.permitted_node_counts)
    return [size for size in permitted if sizes.is_usable(limits, size)]


def bounds_of(view: View, goal: Goal) -> Bounds:
    """Return the range of worker counts, including the nodes that the provider can add."""
    spec = view.status.spec
    capacities = node_capacities(view)
    minimum = max(goal.min_workers, view.min_nodes)
    per_node = max(capacities.values(), default=1)
    maximum = sum(capacities.values())
    if view.has_provider and spec is not None:
        maximum += max(spec.max_nodes - len(capacities), 0) * per_node
    if goal.max_workers:
        maximum = min(maximum, goal.max_workers)

    members = view.status.members
    if view.status.mode == "restart":
        active = len(members)
    else:
        # A member of a ring that computes no micro-batches does not add to its speed.
        active = sum(worker.heartbeat.slots > 0 for worker in members if worker.heartbeat)
    return Bounds(active, minimum, maximum, per_node)


def node_capacities(view: View) -> dict[str, int]:
    """Return how many workers each node can run, given its processors and its free memory."""
    spec = view.status.spec
    # A script may depend on its number of ranks per node.
    if spec is not None and spec.mode == "restart":
        return {name: spec.nproc_per_node for name, node in view.status.nodes.items() if node.up}
    capacities = {}
    heartbeats = [worker.heartbeat for worker in view.status.members if worker.heartbeat]
    largest = max((heartbeat.rss for heartbeat in heartbeats), default=0)
    for name, node in view.status.nodes.items():
        if not node.up:
            continue
        running = sum(worker.node == name for worker in view.status.members)
        additional = max(node.capacity - running, 0)
        if largest and node.heartbeat is not None and node.heartbeat.memory_free:
            memory_limit = int(node.heartbeat.memory_free / (MEMORY_HEADROOM * largest))
            additional = min(additional, memory_limit)
        capacities[name] = running + additional
    return capacities


def nodes_for(workers: int, bounds: Bounds, view: View) -> int:
    """Return the number of nodes that `workers` workers need.

    Existing nodes are filled in the order in which they joined. New nodes are assumed to match the
    largest node.
    """
    capacities = node_capacities(view)
    left = workers
    nodes = 0
    for name in sorted(capacities, key=lambda name: (view.status.nodes[name].join_seq, name)):
        if left > 0:
            left -= capacities[name]
            nodes += 1
    if left > 0:
        nodes += math.ceil(left / max(bounds.per_node, 1))
    return max(nodes, view.min_nodes)
