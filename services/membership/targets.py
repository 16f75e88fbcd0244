"""Decides how many workers each node runs, according to scale requests and the host list."""

from __future__ import annotations

import itertools
from collections.abc import Mapping

from reknit._utils.formatting import format_count
from reknit.events import JobSubmitted, SizeLimits, TargetsSet
from reknit.job.run import sizes

from .hosts import distribute_workers, host_slots
from .participants import Node
from .state import LogState, MembershipState
from .topology import natural_sort_key


def propose_targets(state: MembershipState) -> TargetsSet | None:
    """Return each node's number of workers, or ``None`` if the published ones are up to date."""
    log_state = state.log_state
    if not log_state.open or log_state.is_ending:
        return None

    targets = target_worker_counts(log_state)
    if targets == log_state.targets:
        return None
    if not targets:
        return None  # The host list no longer specifies slots, so nodes keep their current workers.
    return TargetsSet(
        run=log_state.run,
        targets=targets,
        reason=_describe_targets(log_state, targets),
        decided_by=state.proposer,
        spares=log_state.settings.spares,
    )


def _describe_targets(log_state: LogState, targets: dict[str, int]) -> str:
    nodes = format_count(len(targets), "node")
    if log_state.requested_workers is None:
        return f"the host list sets the worker count of {nodes}"
    if log_state.mode == "ring":
        return f"scaled to {format_count(log_state.requested_workers, 'worker')} on {nodes}"
    requester = "the autoscaler" if log_state.scaling_alert else "`reknit scale`"
    return f"{requester} requested {format_count(log_state.requested_workers, 'rank')}"


def target_worker_counts(log_state: LogState, *, lift_temporary: bool = False) -> dict[str, int]:
    """Return each node's number of workers; empty without a scale request or a host list.

    After a scale request, workers are distributed evenly over the nodes, within the limits of the
    host list. Otherwise each node runs the number of workers that the host list specifies. The
    result depends only on the event log, so that two service instances never publish conflicting
    targets. ``lift_temporary`` ignores the temporary restrictions of the world size.
    """
    if log_state.requested_workers is None:
        return host_slots(log_state)
    capacities = _healthy_capacities(log_state)
    if not capacities:
        return {}

    limits = sizes.in_effect(log_state.attempts.size_limits, log_state.clock)
    if lift_temporary:
        limits = sizes.without_temporary(limits)
    if log_state.scaling_alert and log_state.mode == "restart":
        return _whole_nodes(log_state, log_state.requested_workers, capacities, limits)

    capacities = {
        name: _scaling_limit(log_state, log_state.nodes[name], slots)
        for name, slots in capacities.items()
    }
    spec = log_state.settings
    return _distribute_usable(log_state.requested_workers + spec.spares, capacities, spec, limits)


def _scaling_limit(log_state: LogState, node: Node, slots: int | None) -> int | None:
    """Return the most workers that a scale request may place on a node with these host slots."""
    if log_state.mode == "restart" and slots is None:
        # The remaining nodes do not take over the ranks of a lost node, because they may have no
        # GPUs for them.
        return max(node.nproc, log_state.requested_per_node)
    # Only autoscaling respects a node's capacity. A user may oversubscribe it.
    if not log_state.scaling_alert or not node.capacity:
        return slots
    if slots is None:
        return node.capacity
    return min(slots, node.capacity)


def largest_share(log_state: LogState, workers: int) -> int:
    """Return the most workers on one node if ``workers`` are distributed over the present nodes."""
    counts = distribute_workers(workers, _healthy_capacities(log_state))
    return max(counts.values(), default=workers)


def _healthy_capacities(log_state: LogState) -> dict[str, int | None]:
    """Return the host list's worker limit for each healthy node, or ``None`` for no limit."""
    slots = host_slots(log_state)
    return {name: slots.get(name) for name in sorted(log_state.healthy_nodes, key=natural_sort_key)}


def _whole_nodes(
    log_state: LogState, ranks: int, capacities: Mapping[str, int | None], limits: SizeLimits
) -> dict[str, int]:
    """Select whole nodes with at most ``ranks`` ranks, or more if no smaller size is usable."""
    attempt = log_state.attempts.latest
    running = set() if attempt is None else attempt.nodes
    nodes = sorted(capacities, key=lambda name: (name not in running, log_state.nodes[name].seq))
    counts = [capacities[name] or log_state.nodes[name].nproc for name in nodes]
    totals = [0, *itertools.accumulate(counts)]

    permitted = (
        number for number in log_state.settings.permitted_node_counts if number <= len(nodes)
    )
    usable = [number for number in permitted if sizes.is_usable(limits, totals[number])]
    smallest = min(usable, default=len(nodes))
    selected = max((number for number in usable if totals[number] <= ranks), default=smallest)
    return dict.fromkeys(nodes, 0) | dict(zip(nodes[:selected], counts, strict=False))


def _distribute_usable(
    workers: int, capacities: Mapping[str, int | None], spec: JobSubmitted, limits: SizeLimits
) -> dict[str, int]:
    """Distribute the largest usable number up to ``workers``, or else the smallest one above it."""
    has_size_limits = bool(limits.reports or limits.failed)
    if not has_size_limits and not spec.node_counts:
        return distribute_workers(workers, capacities)

    permitted = spec.node_counts or range(spec.min_nodes, len(capacities) + 1)
    most_nodes = max((number for number in permitted if number <= len(capacities)), default=0)
    eligible = dict(itertools.islice(capacities.items(), most_nodes))

    largest = spec.max_nodes * spec.nproc_per_node
    if limits.fallback is not None:
        largest = max(largest, limits.fallback)
    for size in itertools.chain(range(workers, 0, -1), range(workers + 1, largest + 1)):
        if sizes.is_usable(limits, size) and min(size, most_nodes) in permitted:
            counts = distribute_workers(size, eligible)
            if sum(counts.values()) == size:
                return dict.fromkeys(capacities, 0) | counts
    return distribute_workers(workers, capacities)
