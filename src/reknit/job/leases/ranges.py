"""Sets of shard numbers, stored as ranges.

Shards mostly complete in order, so a few ranges describe millions.

All functions take and return normalized spans: `((first, end), ...)` in ascending order, with
exclusive ends and without empty or adjacent ranges.
"""

from __future__ import annotations

import bisect
import itertools
import sys
from collections.abc import Iterable, Iterator

from reknit.events import Spans


def from_numbers(numbers: Iterable[int]) -> Spans:
    """Convert a collection of integers to a sorted tuple of half-open ``(first, end)`` ranges."""
    return union(*(((number, number + 1),) for number in numbers))


def size(spans: Spans) -> int:
    """Return how many integers a tuple of half-open ranges contains."""
    return sum(end - first for first, end in spans)


def contains(spans: Spans, number: int) -> bool:
    """Return whether a sorted tuple of half-open ranges contains an integer."""
    index = bisect.bisect_right(spans, (number, sys.maxsize)) - 1
    return index >= 0 and number < spans[index][1]


def numbers(spans: Spans) -> Iterator[int]:
    """Yield the integers in a sorted tuple of half-open ranges, in ascending order."""
    for first, end in spans:
        yield from range(first, end)


def union(*sets: Spans) -> Spans:
    """Return the union of several sets of integer ranges.

    The input ranges may overlap and be in any order.
    """
    merged: list[tuple[int, int]] = []
    for first, end in sorted(itertools.chain.from_iterable(sets)):
        if first >= end:
            continue
        if merged and first <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((first, end))
    return tuple(merged)


def intersection(spans: Spans, other: Spans) -> Spans:
    """Return the numbers that are in both sets."""
    return subtract(spans, _complement(other))


def subtract(spans: Spans, other: Spans) -> Spans:
    """Return the numbers that are in `spans` but not in `other`."""
    return _complement(union(_complement(spans), other))


def _complement(spans: Spans) -> Spans:
    neighbors = itertools.pairwise([(0, 0), *spans, (sys.maxsize, sys.maxsize)])
    return tuple((end, first) for (_, end), (first, _) in neighbors if end < first)


def take_lowest(spans: Spans, count: int) -> Spans:
    """Return the ranges that cover the lowest `count` integers in `spans`."""
    taken = []
    for first, end in spans:
        if count <= 0:
            break
        taken.append((first, min(end, first + count)))
        count -= end - first
    return tuple(taken)
