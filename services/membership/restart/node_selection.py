"""Selects the nodes that give a job in restart mode a usable world size. All functions are pure.

The job uses the largest size that ``--nnodes`` permits and that `SizeLimits` does not exclude. For
example, if five nodes have two ranks each, and the script's global batch allows only 4, 8 or 16
ranks, four nodes are selected and the fifth is a spare. Throughout this module, `counts` maps each
candidate node to its number of ranks.

A *failed size* is a world size that is suspected of having caused a failure. The job then returns
to the last size that worked, which ran on the `fallback_nodes`. `world_sizes` maintains both.

See docs/design/resizing.md.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from reknit._utils.formatting import format_count
from reknit.events import Member, NodeReady, SizeLimits
from reknit.job.run import sizes
from reknit.services.membership.state import LogState
from reknit.services.membership.topology import natural_sort_key

from .subset_sums import reachable_sizes, select_unequal_nodes


def permitted_node_counts(log_state: LogState) -> Sequence[int]:
    """Return the numbers of nodes that may run ranks, in ascending order.

    If ``--nnodes`` is a range, the targets of a scale request replace its maximum.
    """
    spec = log_state.settings
    if log_state.scale_request.workers is None or spec.node_counts:
        return spec.permitted_node_counts
    with_ranks = sum(count > 0 for count in log_state.targets.values())
    return range(spec.min_nodes, max(spec.min_nodes, with_ranks) + 1)


def rank_counts(log_state: LogState, nodes: Iterable[str]) -> dict[str, int]:
    """Return the number of ranks that each of `nodes` is expected to run in the next attempt.

    The most direct evidence takes precedence: the idle processes that the node has started, then
    its published target, then its ranks in the latest attempt, and then its ``--nproc-per-node``.
    """
    attempts = log_state.attempts
    counts = {}
    if attempts.latest is not None:
        counts = {node: len(workers) for node, workers in attempts.latest.index.workers.items()}
    counts.update(log_state.targets)
    counts.update({node: len(report.members) for node, report in attempts.ready.items()})
    return {node: counts.get(node, log_state.nodes[node].nproc) for node in nodes}


def select(log_state: LogState, counts: Mapping[str, int], limits: SizeLimits) -> dict[str, int]:
    """Return the nodes of the largest usable size with their rank counts; empty if there is none.

    Suppose that a job grows from nodes a and b to a, b and c, and a rank on c crashes. Either the
    size or node c may be at fault. The size therefore remains usable with a, b and d.

    This function selects once from all nodes, without the failed sizes, and once without the
    suspected nodes, but with their failed sizes. The larger selection wins, and the second wins a
    tie. A fallback node is never suspected, because it has worked at the previous size.
    """
    selected = _select_largest(log_state, counts, limits)
    suspects = {failed.node for failed in limits.failed if failed.node is not None}
    suspects.difference_update(log_state.attempts.fallback_nodes)
    if not suspects:
        return selected

    trusted = {node: count for node, count in counts.items() if node not in suspects}
    unexplained = tuple(failed for failed in limits.failed if failed.node not in suspects)
    without_suspects = _select_largest(
        log_state, trusted, msgspec.structs.replace(limits, failed=unexplained)
    )
    if sum(selected.values()) > sum(without_suspects.values()):
        return selected
    return without_suspects


def _select_largest(
    log_state: LogState, counts: Mapping[str, int], limits: SizeLimits
) -> dict[str, int]:
    """Use as many preferred nodes as permitted, or else search for the largest usable size."""
    nodes = _by_preference(log_state, counts)
    permitted = [number for number in permitted_node_counts(log_state) if number <= len(nodes)]
    if not permitted:
        return {}
    preferred = {node: counts[node] for node in nodes[: permitted[-1]]}
    if sizes.is_usable(limits, sum(preferred.values())):
        return preferred
    usable = (size for size in range(sum(counts.values()), 0, -1) if sizes.is_usable(limits, size))
    return select_size(log_state, counts, usable)


def select_size(
    log_state: LogState, counts: Mapping[str, int], candidates: Iterable[int]
) -> dict[str, int]:
    """Return the nodes that give the first possible candidate size; empty if none is possible."""
    nodes = _by_preference(log_state, counts)
    permitted = [number for number in permitted_node_counts(log_state) if number <= len(nodes)]
    ordered = {node: counts[node] for node in nodes}
    # Equal nodes need no subset-sum table, whose size is cubic in the number of nodes.
    if len(set(counts.values())) == 1:
        return _select_equal_nodes(ordered, permitted, candidates)
    return select_unequal_nodes(ordered, permitted, candidates)


def _select_equal_nodes(
    counts: Mapping[str, int], permitted: Sequence[int], candidates: Iterable[int]
) -> dict[str, int]:
    ranks_per_node = max(counts.values())
    node_count_by_size = {number * ranks_per_node: number for number in permitted}
    for size in candidates:
        if size in node_count_by_size:
            return dict(itertools.islice(counts.items(), node_count_by_size[size]))
    return {}


def _by_preference(log_state: LogState, nodes: Iterable[str]) -> list[str]:
    """Sort the nodes of the latest attempt first, because they hold its snapshots and standbys."""
    attempt = log_state.attempts.latest
    if attempt is None:
        return list(nodes)

    preferred: list[str] = []
    if attempt.has_failed_size:
        # The nodes that were added for a failed size may be faulty, and do not hold the snapshot.
        preferred += log_state.attempts.fallback_nodes
    preferred += attempt.index.workers
    # The nodes of an announced resize may already have started standbys.
    preferred += [node for node, _ in attempt.plan.layout]

    positions = {node: position for position, node in enumerate(dict.fromkeys(preferred))}
    failed_nodes = {failed.node for failed in log_state.attempts.size_limits.failed}
    return sorted(
        nodes, key=lambda node: (positions.get(node, len(positions)), node in failed_nodes)
    )


def last_resort(limits: SizeLimits) -> SizeLimits:
    """Return limits that allow the failed sizes again, except those that fail persistently.

    A failure may have been caused by an outage, such as that of a data source. If the nodes allow
    no other size, retrying the failed size is better than waiting for more nodes.
    """
    persistent = tuple(failed for failed in limits.failed if failed.is_persistent)
    return msgspec.structs.replace(limits, failed=persistent)


def can_run(log_state: LogState, nodes: Iterable[str], broker_time: float) -> bool:
    """Return whether the job could start ranks on some of these nodes."""
    limits = last_resort(sizes.in_effect(log_state.attempts.size_limits, broker_time))
    return bool(select(log_state, rank_counts(log_state, sorted(nodes)), limits))


def could_ever_run(log_state: LogState) -> bool:
    """Return whether adding or removing nodes could give a size that the ranks accept.

    Future nodes are assumed to have ``--nproc-per-node`` ranks, or as many as some known node.
    """
    per_node = {
        log_state.settings.nproc_per_node,
        *rank_counts(log_state, log_state.nodes).values(),
    }
    possible = reachable_sizes(per_node, permitted_node_counts(log_state))
    limits = sizes.without_failures(log_state.attempts.size_limits)
    return any(sizes.is_usable(limits, size) for size in possible)


def reason_against(
    log_state: LogState, counts: Mapping[str, int], limits: SizeLimits
) -> str | None:
    """Return why the job cannot use all these nodes up to its maximum, or ``None`` if it can."""
    permitted = permitted_node_counts(log_state)
    nodes = _by_preference(log_state, counts)[: permitted[-1]]
    if len(nodes) not in permitted:
        count = format_count(len(nodes), "node")
        return f"--nnodes {log_state.settings.nnodes} does not allow {count}"
    return sizes.reason_against(limits, sum(counts[node] for node in nodes))


def in_rank_order(selected: Sequence[NodeReady], previous: Sequence[Member]) -> list[NodeReady]:
    """Return the selected nodes in rank order: by ``--node-rank``, or else by `keep_positions`."""
    by_name = {report.node: report for report in selected}
    nodes = [by_name[node] for node in keep_positions(by_name, previous)]
    # Nodes without `--node-rank` have a negative value, and are sorted last.
    return sorted(nodes, key=lambda report: (report.node_rank < 0, report.node_rank))


def keep_positions(nodes: Iterable[str], previous: Sequence[Member]) -> list[str]:
    """Order nodes so that ranks stay on their nodes if the size is unchanged.

    Nodes of the previous attempt keep their order, and a new node takes the position of a missing
    node. For example, if d replaces b in [a, b, c], the result is [a, d, c].
    """
    selected = set(nodes)
    before = list(dict.fromkeys(member.node for member in previous))
    new = sorted(selected.difference(before), key=natural_sort_key)

    order = []
    for node in before:
        if node in selected:
            order.append(node)
        elif new:
            order.append(new.pop(0))
    return [*order, *new]
