"""Tests that slots are split among workers into contiguous ranges."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import Range
from reknit.job.sampling.micro_batch_assignment import covers, split

workers = st.integers(1, 20).map(lambda n: [f"w{k}" for k in range(n)])


@given(st.lists(st.integers(0, 20), min_size=1))
def test_ranges_are_contiguous_and_have_the_given_lengths(counts: list[int]) -> None:
    names = [f"w{k}" for k in range(len(counts))]
    ranges = split(sum(counts), names, counts)
    assert [r.worker for r in ranges] == names
    assert [r.end - r.first for r in ranges] == counts
    assert covers(ranges, sum(counts))


@given(st.integers(0, 200), workers)
def test_unweighted_split_is_even_with_remainder_first(slots: int, names: list[str]) -> None:
    sizes = [r.end - r.first for r in split(slots, names)]
    assert max(sizes) - min(sizes) <= 1
    assert sizes == sorted(sizes, reverse=True)
    assert covers(split(slots, names), slots)


def test_split_examples() -> None:
    assert [(r.first, r.end) for r in split(8, ["a", "b", "c"])] == [(0, 3), (3, 6), (6, 8)]
    assert [(r.first, r.end) for r in split(2, ["a", "b", "c"])] == [(0, 1), (1, 2), (2, 2)]


@pytest.mark.parametrize(
    ("ranges", "true"),
    [
        ([], False),
        ([(0, 4)], True),
        ([(0, 2), (2, 4)], True),
        ([(0, 2), (2, 2), (2, 4)], True),
        ([(0, 2), (3, 4)], False),
        ([(0, 3), (2, 4)], False),
        ([(1, 4)], False),
        ([(0, 3)], False),
        ([(0, 5)], False),
        ([(2, 4), (0, 2)], False),
        ([(0, 3), (3, 2), (2, 4)], False),
    ],
)
def test_covers(ranges: list[tuple[int, int]], true: bool) -> None:
    assert covers([Range(worker="w", first=first, end=end) for first, end in ranges], 4) is true
    assert covers([], 0)
