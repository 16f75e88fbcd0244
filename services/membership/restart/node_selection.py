"""Selects the nodes that give a job in restart mode a usable world size. All functions are pure.

See docs/design/resizing.md.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from reknit._utils.formatting import format_count
from reknit.events import Member, NodeReady, SizeLimits
from reknit.job.run import sizes
from reknit.services.membership.state import LogState
from reknit.services.membership.topology import natural_sort_key


def permitted_node_counts(log_state: LogState) -> Sequence[int]:
    """Return the numbers of nodes that may run ranks, in ascending order.

    ``reknit scale`` may exceed a range.
    """
    spec = log_state.spec
    assert spec is not None
    if log_state.scaled is None or spec.node_counts:
        return spec.permitted_node_counts
    with_ranks = sum(count > 0 for count in log_state.targets.values())
    return range(spec.min_nodes, max(spec.min_nodes, with_ranks) + 1)


def rank_counts(log_state: LogState, nodes: Iterable[str]) -> dict[str, int]:
    """Return the number of ranks that each of some nodes is expected to run in the next attempt."""
    attempts = log_state.attempts
    latest = (
        {node: len(workers) for node, workers in attempts.latest.index.workers.items()}
        if attempts.latest
        else {}
    )
    ready = {node: len(report.members) for node, report in attempts.ready.items()}
    known = {**latest, **log_state.targets, **ready}
    return {node: known.get(node, log_state.nodes[node].nproc) for node in nodes}


def select(log_state: LogState, counts: Mapping[str, int], limits: SizeLimits) -> dict[str, int]:
    """Return the nodes that give the largest usable size with their numbers of ranks, or nothing if there is none.

    A size that has failed only on a new node remains usable without that node, because the node may
    be faulty.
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
    return max(without_suspects, selected, key=lambda nodes: sum(nodes.values()))


def _select_largest(
    log_state: LogState, counts: Mapping[str, int], limits: SizeLimits
) -> dict[str, int]:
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
    """Return the nodes that give the first possible one of some world sizes, or nothing if none is possible."""
    nodes = _by_preference(log_state, counts)
    permitted = [number for number in permitted_node_counts(log_state) if number <= len(nodes)]
    # Equal nodes need no table, whose size is cubic in the number of nodes.
    if len(set(counts.values())) == 1:
        numbers = {number * counts[nodes[0]]: number for number in permitted}
        needed = next((numbers[size] for size in candidates if size in numbers), 0)
        return {node: counts[node] for node in nodes[:needed]}
    sums = _subset_sums(tuple(counts[node] for node in nodes))
    all_sums = functools.reduce(operator.or_, (sums[0][number] for number in permitted), 0)
    reachable = (size for size in candidates if _has_bit(all_sums, size))
    possible = (
        (size, number)
        for size in reachable
        for number in permitted
        if _has_bit(sums[0][number], size)
    )
    missing_ranks, missing_nodes = next(possible, (0, 0))
    selected = {}
    for index, node in enumerate(nodes):
        if missing_nodes and _has_bit(
            sums[index + 1][missing_nodes - 1], missing_ranks - counts[node]
        ):
            selected[node] = counts[node]
            missing_ranks -= counts[node]
            missing_nodes -= 1
    return selected


def _by_preference(log_state: LogState, nodes: Iterable[str]) -> list[str]:
    """Sort nodes so that those of the latest attempt come first, because they hold its snapshots and standbys."""
    attempt = log_state.attempts.latest
    if attempt is None:
        return list(nodes)
    # The nodes that were added for a failed size may be faulty, and do not hold the snapshot.
    known = [*log_state.attempts.fallback_nodes] if attempt.has_failed_size else []
    known += attempt.index.workers
    known += [node for node, _ in attempt.plan.layout]
    positions = {node: position for position, node in enumerate(dict.fromkeys(known))}
    suspects = {failed.node for failed in log_state.attempts.size_limits.failed}
    return sorted(nodes, key=lambda node: (positions.get(node, len(positions)), node in suspects))


@functools.lru_cache(maxsize=8)
def _subset_sums(counts: tuple[int, ...]) -> list[list[int]]:
    """Return a table in which bit ``s`` of ``table[i][n]`` is set if ``n`` of ``counts[i:]`` have the sum ``s``."""
    rows = [[1] + [0] * len(counts)]
    for count in reversed(counts):
        rest = rows[-1]
        rows.append(
            [1] + [rest[number] | rest[number - 1] << count for number in range(1, len(rest))]
        )
    return rows[::-1]


def _has_bit(bits: int, position: int) -> bool:
    return position >= 0 and bool(bits >> position & 1)


def last_resort(limits: SizeLimits) -> SizeLimits:
    """Return the limits of a job that would otherwise wait, and therefore retries failures that may be transient."""
    return msgspec.structs.replace(
        limits, failed=tuple(failed for failed in limits.failed if failed.is_persistent)
    )


def can_run(log_state: LogState, nodes: Iterable[str], broker_time: float) -> bool:
    """Return whether the job could start ranks on some of these nodes."""
    limits = last_resort(sizes.in_effect(log_state.attempts.size_limits, broker_time))
    return bool(select(log_state, rank_counts(log_state, sorted(nodes)), limits))


def could_ever_run(log_state: LogState) -> bool:
    """Return whether any permitted number of nodes like the known ones has a size that the ranks accept."""
    assert log_state.spec is not None
    per_node = {log_state.spec.nproc_per_node, *rank_counts(log_state, log_state.nodes).values()}
    permitted = permitted_node_counts(log_state)
    sums = 1  # Bit `s` is set if the current number of nodes can have `s` ranks.
    possible = 0
    for number in range(1, permitted[-1] + 1):
        sums = functools.reduce(operator.or_, (sums << count for count in per_node))
        if number in permitted:
            possible |= sums
    limits = sizes.without_failures(log_state.attempts.size_limits)
    return any(
        _has_bit(possible, size) and sizes.is_usable(limits, size)
        for size in range(1, possible.bit_length())
    )


def reason_against(
    log_state: LogState, counts: Mapping[str, int], limits: SizeLimits
) -> str | None:
    """Return why the job cannot use all of some nodes, apart from those beyond its maximum, or None if it can."""
    assert log_state.spec is not None
    permitted = permitted_node_counts(log_state)
    nodes = _by_preference(log_state, counts)[: permitted[-1]]
    if len(nodes) not in permitted:
        return f"--nnodes {log_state.spec.nnodes} does not allow {format_count(len(nodes), 'node')}"
    return sizes.reason_against(limits, sum(counts[node] for node in nodes))


def in_rank_order(selected: Sequence[NodeReady], previous: Sequence[Member]) -> list[NodeReady]:
    """Return the selected nodes in the order of their ranks.

    Nodes of the previous attempt keep their position, and a new node takes the position of a
    missing one, so that ranks stay on their nodes if the size is unchanged. ``--node-rank`` takes
    precedence.
    """
    by_name = {report.node: report for report in selected}
    before = list(dict.fromkeys(member.node for member in previous))
    new = sorted(by_name.keys() - before, key=natural_sort_key)
    order = [node if node in by_name else new.pop(0) for node in before if node in by_name or new]
    nodes = [by_name[node] for node in [*order, *new]]
    return sorted(nodes, key=lambda report: (report.node_rank < 0, report.node_rank))
