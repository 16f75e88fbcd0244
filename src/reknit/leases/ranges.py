"""Sets of shard numbers as ranges: of a million shards that are mostly done in order a handful is left to keep.

All functions take and return spans in their one form: `((first, end), …)`, ascending, none empty, no two that touch.
"""

from __future__ import annotations

import bisect
import sys
from collections.abc import Iterable, Iterator

from reknit.events import Spans


def of(numbers: Iterable[int]) -> Spans:
    """Return the set of these numbers."""
    return union(*(((number, number + 1),) for number in numbers))


def size(spans: Spans) -> int:
    """Return how many numbers it holds."""
    return sum(end - first for first, end in spans)


def holds(spans: Spans, number: int) -> bool:
    """Return whether a number is in it."""
    place = bisect.bisect_right(spans, (number, sys.maxsize)) - 1
    return place >= 0 and number < spans[place][1]


def numbers(spans: Spans) -> Iterator[int]:
    """Yield them in ascending order."""
    for first, end in spans:
        yield from range(first, end)


def union(*sets: Spans) -> Spans:
    """Return what is in any of them; also brings ranges of any other form into the one form."""
    merged: list[tuple[int, int]] = []
    for first, end in sorted(span for spans in sets for span in spans if span[0] < span[1]):
        if merged and first <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((first, end))
    return tuple(merged)


def meet(one: Spans, other: Spans) -> Spans:
    """Return what is in both."""
    found, i, j = [], 0, 0
    while i < len(one) and j < len(other):
        first, end = max(one[i][0], other[j][0]), min(one[i][1], other[j][1])
        if first < end:
            found.append((first, end))
        if one[i][1] <= other[j][1]:
            i += 1
        else:
            j += 1
    return tuple(found)


def minus(one: Spans, other: Spans) -> Spans:
    """Return what is in the first alone."""
    left, j = [], 0
    for begin, end in one:
        first = begin
        while j < len(other) and other[j][1] <= first:
            j += 1
        k = j
        while k < len(other) and other[k][0] < end:
            if first < other[k][0]:
                left.append((first, other[k][0]))
            first = other[k][1]
            k += 1
        if first < end:
            left.append((first, end))
    return tuple(left)


def take(spans: Spans, count: int) -> Spans:
    """Return the first `count` of them."""
    taken = []
    for first, end in spans:
        if count <= 0:
            break
        taken.append((first, min(end, first + count)))
        count -= end - first
    return tuple(taken)
