"""Tests that range lists behave like the sets they represent and stay in canonical form."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import Spans
from reknit.job.leases import ranges

SETS = st.frozensets(st.integers(0, 40))


def checked_set(found: Spans) -> set[int]:
    """Assert that the ranges are sorted, nonempty and nonadjacent, and return their numbers as a
    set.
    """
    assert all(first < end for first, end in found)
    assert all(before[1] < after[0] for before, after in itertools.pairwise(found))
    return set(ranges.numbers(found))


@given(SETS, SETS)
@pytest.mark.parametrize(
    ("of_spans", "of_sets"),
    [
        (ranges.union, frozenset.union),
        (ranges.intersection, frozenset.intersection),
        (ranges.subtract, frozenset.difference),
    ],
)
def test_binary_operations_match_set_operations(
    of_spans: Callable[..., Spans],
    of_sets: Callable[..., frozenset[int]],
    a: frozenset[int],
    b: frozenset[int],
) -> None:
    assert checked_set(of_spans(ranges.from_numbers(a), ranges.from_numbers(b))) == of_sets(a, b)


@given(SETS, st.integers(0, 45))
def test_unary_operations_match_set_operations(a: frozenset[int], count: int) -> None:
    one = ranges.from_numbers(a)
    assert checked_set(one) == a
    assert ranges.size(one) == len(a)
    assert checked_set(ranges.take_lowest(one, count)) == set(sorted(a)[:count])
    assert ranges.contains(one, count) == (count in a)
