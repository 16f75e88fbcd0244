"""Finds the world sizes that nodes with different numbers of ranks can form.

A set of sizes is a bit mask, in which bit ``s`` represents the size ``s``. For example, {2, 4} is
``0b10100``. Adding a node with ``n`` ranks to each size shifts the mask left by ``n``.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterable, Mapping, Sequence


def select_unequal_nodes(
    counts: Mapping[str, int], permitted: Sequence[int], candidates: Iterable[int]
) -> dict[str, int]:
    """Return the fewest nodes whose ranks add up to the first possible candidate size.

    `counts` has the ranks of each node in order of preference, and `permitted` the node counts.
    """
    sizes_by_node_count = _subset_sums(tuple(counts.values()))[0]
    possible_sizes = 0
    for number in permitted:
        possible_sizes |= sizes_by_node_count[number]

    for size in candidates:
        if _has_bit(possible_sizes, size):
            fewest = min(
                number for number in permitted if _has_bit(sizes_by_node_count[number], size)
            )
            return _find_subset(counts, node_count=fewest, size=size)
    return {}


def _find_subset(counts: Mapping[str, int], *, node_count: int, size: int) -> dict[str, int]:
    """Return the earliest ``node_count`` nodes that have exactly ``size`` ranks together."""
    sums = _subset_sums(tuple(counts.values()))
    selected: dict[str, int] = {}
    missing_ranks = size
    for index, (node, count) in enumerate(counts.items()):
        missing_nodes = node_count - len(selected)
        if missing_nodes == 0:
            break
        # Take this node if later nodes can supply the remaining ranks.
        if _has_bit(sums[index + 1][missing_nodes - 1], missing_ranks - count):
            selected[node] = count
            missing_ranks -= count
    return selected


@functools.lru_cache(maxsize=8)
def _subset_sums(counts: tuple[int, ...]) -> list[list[int]]:
    """Return a table of the sums of all subsets.

    Bit ``s`` of ``table[i][n]`` is set if ``n`` elements of ``counts[i:]`` have the sum ``s``. For
    ``counts=(2, 4)``, ``table[0]`` represents the sets {0}, {2, 4} and {6}.
    """
    rows = [[1] + [0] * len(counts)]
    for count in reversed(counts):
        rest = rows[-1]
        row = [1]  # The empty subset has the sum 0.
        for number in range(1, len(rest)):
            with_this_count = rest[number - 1] << count
            row.append(rest[number] | with_this_count)
        rows.append(row)
    return rows[::-1]


def _has_bit(bits: int, position: int) -> bool:
    return position >= 0 and bool(bits >> position & 1)


def reachable_sizes(ranks_per_node: set[int], permitted: Sequence[int]) -> Iterable[int]:
    """Return the sizes of a permitted number of nodes, each with any of the given rank counts.

    For example, two nodes with 2 or 4 ranks each give the sizes 4, 6 and 8. `permitted` must be in
    ascending order.
    """
    sums = 1  # Zero nodes have the size 0.
    possible = 0
    for node_count in range(1, permitted[-1] + 1):
        sums = functools.reduce(operator.or_, (sums << count for count in ranks_per_node))
        if node_count in permitted:
            possible |= sums
    return (size for size in range(1, possible.bit_length()) if _has_bit(possible, size))
