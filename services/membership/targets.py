"""Decides how many workers each node runs, according to scale requests and the host list.

For example, ``reknit scale 5`` on two nodes gives the targets 3 and 2. A node's *slots* are the
workers that the host list allows, and its *capacity* is what its agent reports for the hardware.

The result depends only on the event log, so two instances never publish conflicting targets.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence

from reknit._utils.formatting import format_count
from reknit.config.hosts import HostIndex, unresolved
from reknit.events import JobSubmitted, ListedHost, SizeLimits, TargetsSet
from reknit.job.run.sizes import in_effect, is_usable, without_temporary

from .state import LogState, MembershipState, Node, natural_sort_key

_NodeLimits = Mapping[str, int | None]  # The most workers on each node, or None for no limit.


def propose_targets(state: MembershipState) -> TargetsSet | None:
    """Return new targets, unless the published ones are up to date."""
    log_state = state.log_state
    targets = target_worker_counts(log_state)
    # If the host list no longer specifies slots, the nodes keep their current workers.
    if log_state.is_ending or not targets or targets == log_state.targets:
        return None

    nodes, workers = format_count(len(targets), "node"), log_state.requested_workers
    if workers is None:
        reason = f"the host list sets the worker count of {nodes}"
    elif log_state.is_ring:
        reason = f"scaled to {format_count(workers, 'worker')} on {nodes}"
    else:
        requester = "the autoscaler" if log_state.is_autoscaled else "`reknit scale`"
        reason = f"{requester} requested {format_count(workers, 'rank')}"
    return TargetsSet(log_state.run, targets, reason, state.proposer, log_state.spec.spares)


def target_worker_counts(log_state: LogState, *, lift_temporary: bool = False) -> dict[str, int]:
    """Return the targets, optionally as if the ranks had lifted their temporary restrictions."""
    workers = log_state.requested_workers
    if workers is None:
        return _host_slots(log_state)
    limits = in_effect(log_state.attempts.size_limits, log_state.clock)
    if lift_temporary:
        limits = without_temporary(limits)
    maxima = _slots_of_healthy_nodes(log_state)
    if log_state.is_autoscaled and not log_state.is_ring:
        return _whole_nodes(log_state, workers, maxima, limits)

    for name, slots in maxima.items():
        node = log_state.nodes[name]
        if slots is None and not log_state.is_ring:
            # The remaining nodes may have no GPUs for the ranks of a lost node.
            maxima[name] = max(node.nproc, log_state.requested_per_node)
        elif log_state.is_autoscaled and node.capacity:  # Only a user may oversubscribe a node.
            maxima[name] = node.capacity if slots is None else min(slots, node.capacity)
    return _distribute_usable(workers + log_state.spec.spares, maxima, log_state.spec, limits)


def largest_share(log_state: LogState, workers: int) -> int:
    """Return the most workers on one node if `workers` are distributed over the healthy nodes."""
    counts = distribute_workers(workers, _slots_of_healthy_nodes(log_state))
    return max(counts.values(), default=workers)


def distribute_workers(workers: int, maxima: _NodeLimits) -> dict[str, int]:
    """Distribute workers evenly, up to each node's maximum. Earlier nodes get the remainder."""
    counts = dict.fromkeys(maxima, 0)
    while workers > 0 and (available := [node for node in counts if counts[node] != maxima[node]]):
        share = max(workers // len(available), 1)
        for node in available[:workers]:
            limit = maxima[node]
            added = share if limit is None else min(share, limit - counts[node])
            counts[node] += added
            workers -= added
    return counts


def _whole_nodes(
    log_state: LogState, max_ranks: int, slots: _NodeLimits, limits: SizeLimits
) -> dict[str, int]:
    """Select whole nodes with at most `max_ranks` ranks, or more if no smaller size is usable."""
    attempt = log_state.attempts.latest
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
    workers: int, maxima: _NodeLimits, spec: JobSubmitted, limits: SizeLimits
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


# ------------------------------------------------------------------------------------ The host list


def match_hosts(nodes: Iterable[Node], hosts: Sequence[ListedHost]) -> None:
    """Record the entry of each node in the host list."""
    index = HostIndex(hosts)
    for node in nodes:
        node.host_entry = entry = index.find(node.node, node.host, node.labels)
        if entry:
            node.listed_as = entry.host


def unlisted_nodes(log_state: LogState) -> list[Node]:
    """Return the nodes that must be drained because they are certainly not on the host list."""
    entries = [node.host_entry for node in log_state.present_nodes.values()]
    if not any(entries):
        return []  # Any list is probably premature, or meant for a different cluster.
    unlisted = [node for node in log_state.staying_nodes.values() if not node.host_entry]
    if not unlisted or not unresolved(log_state.hosts, entries):
        return unlisted
    # An unresolved hostname could belong to any of these nodes. A node is therefore drained only if
    # the name under which it was previously listed has been removed.
    names = {host.host for host in log_state.hosts}
    return [node for node in unlisted if node.listed_as and node.listed_as not in names]


def _host_slots(log_state: LogState) -> dict[str, int]:
    """Return the slots of each staying node that has any. Nodes on one host share them evenly."""
    if not log_state.hosts:
        return {}
    names = sorted(log_state.staying_nodes, key=natural_sort_key)
    by_host: dict[tuple[str, int], list[str]] = {}
    for name in names:
        entry = log_state.nodes[name].host_entry
        if entry and entry.slots:
            by_host.setdefault((entry.host, entry.slots), []).append(name)
    shares: dict[str, int] = {}
    for (_, slots), nodes in by_host.items():
        shares |= distribute_workers(slots, dict.fromkeys(nodes))
    return {name: shares[name] for name in names if name in shares}


def _slots_of_healthy_nodes(log_state: LogState) -> dict[str, int | None]:
    slots = _host_slots(log_state)
    return {name: slots.get(name) for name in sorted(log_state.healthy_nodes, key=natural_sort_key)}
