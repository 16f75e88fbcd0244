"""Ranges behave as the sets that they stand for, and stay in their one form."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import Spans
from reknit.leases import ranges

SETS = st.frozensets(st.integers(0, 40))


def in_form(found: Spans) -> set[int]:
    """The numbers, after a look at the form."""
    assert all(first < end for first, end in found)
    assert all(before[1] < after[0] for before, after in itertools.pairwise(found))
    return set(ranges.numbers(found))


@given(SETS, SETS)
@pytest.mark.parametrize(
    ("of_spans", "of_sets"),
    [
        (ranges.union, frozenset.union),
        (ranges.meet, frozenset.intersection),
        (ranges.minus, frozenset.difference),
    ],
)
def test_two_sets(
    of_spans: Callable[..., Spans], of_sets: Callable[..., frozenset[int]], a: frozenset[int], b: frozenset[int]
) -> None:
    assert in_form(of_spans(ranges.of(a), ranges.of(b))) == of_sets(a, b)


@given(SETS, st.integers(0, 45))
def test_one_set(a: frozenset[int], count: int) -> None:
    one = ranges.of(a)
    assert in_form(one) == a
    assert ranges.size(one) == len(a)
    assert in_form(ranges.take(one, count)) == set(sorted(a)[:count])
    assert ranges.holds(one, count) == (count in a)
