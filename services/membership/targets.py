"""Decides how many workers each node runs, according to scale requests and the host list.

A node's number is its *target*. For example, ``reknit scale 5`` on two nodes gives the targets 3
and 2. The service publishes them, and each agent starts or stops workers to match its target.

Two limits apply to a node. Its *slots* are the number of workers that the host list allows, or
``None`` for no limit. Its *capacity* is the number that its agent reports for the hardware.
"""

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
    if log_state.scale_request.workers is None:
        return f"the host list sets the worker count of {nodes}"
    if log_state.mode == "ring":
        return f"scaled to {format_count(log_state.scale_request.workers, 'worker')} on {nodes}"
    requester = "the autoscaler" if log_state.is_autoscaled else "`reknit scale`"
    return f"{requester} requested {format_count(log_state.scale_request.workers, 'rank')}"


def target_worker_counts(log_state: LogState, *, lift_temporary: bool = False) -> dict[str, int]:
    """Return each node's number of workers; empty without a scale request or a host list.

    The first matching row applies::

        scale request               result
        none                        the slots of the host list
        autoscaler, restart mode    each node runs all of its ranks or none (`_whole_nodes`)
        any other                   the requested workers and the spares, distributed evenly

    The last two rows adjust the request to a size at which the job can run. The result depends only
    on the event log, so that two service instances never publish conflicting targets.

    Args:
        lift_temporary: Whether to ignore the restrictions of the world size that the ranks will
            lift later, for example at the end of an epoch.
    """
    if log_state.scale_request.workers is None:
        return host_slots(log_state)
    slots_by_node = _slots_of_healthy_nodes(log_state)
    if not slots_by_node:
        return {}

    limits = sizes.in_effect(log_state.attempts.size_limits, log_state.clock)
    if lift_temporary:
        limits = sizes.without_temporary(limits)
    if log_state.is_autoscaled and log_state.mode == "restart":
        return _whole_nodes(log_state, log_state.scale_request.workers, slots_by_node, limits)

    max_workers = {
        name: _scaling_limit(log_state, log_state.nodes[name], slots)
        for name, slots in slots_by_node.items()
    }
    spec = log_state.settings
    return _distribute_usable(
        log_state.scale_request.workers + spec.spares, max_workers, spec, limits
    )


def _scaling_limit(log_state: LogState, node: Node, slots: int | None) -> int | None:
    """Return the most workers that a scale request may place on a node with these host slots."""
    if log_state.mode == "restart" and slots is None:
        # The remaining nodes do not take over the ranks of a lost node, because they may have no
        # GPUs for them. `per_node` is the `largest_share` at the time of the request.
        return max(node.nproc, log_state.scale_request.per_node)
    # Only autoscaling respects a node's capacity. A user may oversubscribe it.
    if not log_state.is_autoscaled or not node.capacity:
        return slots
    if slots is None:
        return node.capacity
    return min(slots, node.capacity)


def largest_share(log_state: LogState, workers: int) -> int:
    """Return the most workers on one node if ``workers`` are distributed over the present nodes."""
    counts = distribute_workers(workers, _slots_of_healthy_nodes(log_state))
    return max(counts.values(), default=workers)


def _slots_of_healthy_nodes(log_state: LogState) -> dict[str, int | None]:
    """Return the host list's worker limit for each healthy node, or ``None`` for no limit."""
    slots = host_slots(log_state)
    return {name: slots.get(name) for name in sorted(log_state.healthy_nodes, key=natural_sort_key)}


def _whole_nodes(
    log_state: LogState, max_ranks: int, slots_by_node: Mapping[str, int | None], limits: SizeLimits
) -> dict[str, int]:
    """Select whole nodes with at most ``max_ranks`` ranks, or more if no smaller size is usable.

    Running nodes are preferred, and then the earliest arrivals. For example, three nodes of 4 ranks
    get the targets 4, 4 and 0 for ``max_ranks=10``. If no size is usable, all nodes are selected.
    """
    attempt = log_state.attempts.latest
    running = set() if attempt is None else attempt.nodes
    nodes = sorted(slots_by_node, key=lambda name: (name not in running, log_state.nodes[name].seq))
    ranks_by_node = {name: slots_by_node[name] or log_state.nodes[name].nproc for name in nodes}
    # `world_size[n]` is the number of ranks on the first n nodes.
    world_size = [0, *itertools.accumulate(ranks_by_node.values())]

    usable_node_counts = [
        node_count
        for node_count in log_state.settings.permitted_node_counts
        if node_count <= len(nodes) and sizes.is_usable(limits, world_size[node_count])
    ]
    fitting_node_counts = [count for count in usable_node_counts if world_size[count] <= max_ranks]
    if fitting_node_counts:
        nodes_used = max(fitting_node_counts)
    else:
        nodes_used = min(usable_node_counts, default=len(nodes))
    return ranks_by_node | dict.fromkeys(nodes[nodes_used:], 0)


def _distribute_usable(
    workers: int, max_workers: Mapping[str, int | None], spec: JobSubmitted, limits: SizeLimits
) -> dict[str, int]:
    """Distribute the largest usable number up to ``workers``, or else the smallest one above it.

    A number is usable if the ranks have neither rejected it nor failed at it, and ``--nnodes``
    permits the number of nodes that it occupies. For example, if the global batch allows only 4 or
    8 ranks, requests for 6 and for 3 workers both give 4.

    If no usable number fits on the nodes, the request is distributed unchanged. Targets do not
    start ranks: `restart.node_selection` checks the size again before each attempt.
    """
    has_size_limits = bool(limits.reports or limits.failed)
    if not has_size_limits and not spec.node_counts:
        return distribute_workers(workers, max_workers)

    node_counts = spec.node_counts or range(spec.min_nodes, len(max_workers) + 1)
    max_nodes = max((count for count in node_counts if count <= len(max_workers)), default=0)
    eligible = dict(itertools.islice(max_workers.items(), max_nodes))

    # The upward search ends at the submitted maximum, or at the last size that worked (`fallback`),
    # which an earlier scale request may have raised above that maximum.
    max_size = spec.max_nodes * spec.nproc_per_node
    if limits.fallback is not None:
        max_size = max(max_size, limits.fallback)
    for size in itertools.chain(range(workers, 0, -1), range(workers + 1, max_size + 1)):
        nodes_used = min(size, max_nodes)  # With fewer workers than nodes, some nodes stay empty.
        if sizes.is_usable(limits, size) and nodes_used in node_counts:
            targets = distribute_workers(size, eligible)
            if sum(targets.values()) == size:
                return dict.fromkeys(max_workers, 0) | targets
    return distribute_workers(workers, max_workers)
