"""Distributes the requested number of ranks over the nodes, at a size that the ranks can use."""

from __future__ import annotations

import itertools

from reknit._utils.formatting import format_count
from reknit.events import JobSubmitted, SizeLimits, TargetsSet
from reknit.job.run.sizes import in_effect, is_usable
from reknit.services.membership.state import MembershipState
from reknit.services.membership.targets import (
    NodeLimits,
    changed_targets,
    distribute_workers,
    listed_targets,
    slots_of,
)

from .state import RestartState


def propose_targets(state: MembershipState[RestartState]) -> TargetsSet | None:
    """Return new targets, unless the published ones are up to date."""
    log_state = state.log_state
    ranks = log_state.requested_workers
    if ranks is None:
        return listed_targets(state)
    targets = distribute_request(log_state, ranks, log_state.size_limits)
    requester = "the autoscaler" if log_state.is_autoscaled else "`reknit scale`"
    return changed_targets(state, targets, f"{requester} requested {format_count(ranks, 'rank')}")


def distribute_request(log_state: RestartState, ranks: int, limits: SizeLimits) -> dict[str, int]:
    """Return the targets for a scale request, at a size that `limits` allows."""
    limits = in_effect(limits, log_state.clock)
    maxima = slots_of(log_state, log_state.healthy_nodes)
    if log_state.is_autoscaled:
        return _whole_nodes(log_state, ranks, maxima, limits)
    for name, slots in maxima.items():
        if slots is None:  # The remaining nodes may have no GPUs for the ranks of a lost node.
            maxima[name] = max(log_state.nodes[name].nproc, log_state.requested_per_node)
    return _distribute_usable(ranks, maxima, log_state.spec, limits)


def largest_share(log_state: RestartState, ranks: int) -> int:
    """Return the most ranks on one node if `ranks` are distributed over the healthy nodes."""
    counts = distribute_workers(ranks, slots_of(log_state, log_state.healthy_nodes))
    return max(counts.values(), default=ranks)


def _whole_nodes(
    log_state: RestartState, max_ranks: int, slots: NodeLimits, limits: SizeLimits
) -> dict[str, int]:
    """Select whole nodes with at most `max_ranks` ranks, or more if no smaller size is usable."""
    attempt = log_state.attempt
    running = attempt.nodes if attempt else ()
    nodes = sorted(slots, key=lambda name: (name not in running, log_state.nodes[name].seq))
    ranks = {name: slots[name] or log_state.nodes[name].nproc for name in nodes}
    size_of_first = [0, *itertools.accumulate(ranks.values())]
    usable = [
        count
        for count in log_state.spec.permitted_node_counts
        if count <= len(nodes) and is_usable(limits, size_of_first[count])
    ]
    fitting = [count for count in usable if size_of_first[count] <= max_ranks]
    used = max(fitting) if fitting else min(usable, default=len(nodes))
    return ranks | dict.fromkeys(nodes[used:], 0)


def _distribute_usable(
    workers: int, maxima: NodeLimits, spec: JobSubmitted, limits: SizeLimits
) -> dict[str, int]:
    """Distribute the largest usable number up to `workers`, or else the smallest one above it.

    For example, if the global batch allows only 4 or 8 ranks, requests for 6 and for 3 both give 4.
    If no usable number fits, the request is unchanged. Each attempt checks its size again.
    """
    if limits.reports or limits.failed or spec.node_counts:
        node_counts = spec.node_counts or range(spec.min_nodes, len(maxima) + 1)
        max_nodes = max((count for count in node_counts if count <= len(maxima)), default=0)
        eligible = dict(itertools.islice(maxima.items(), max_nodes))
        # An earlier request may have raised the fallback above the submitted maximum.
        max_size = max(spec.max_nodes * spec.nproc_per_node, limits.fallback or 0)
        for size in itertools.chain(range(workers, 0, -1), range(workers + 1, max_size + 1)):
            # With fewer workers than nodes, some nodes stay empty.
            if is_usable(limits, size) and min(size, max_nodes) in node_counts:
                targets = distribute_workers(size, eligible)
                if sum(targets.values()) == size:
                    return dict.fromkeys(maxima, 0) | targets
    return distribute_workers(workers, maxima)
