"""Tests that every assignment of slots to workers evaluates the same expression."""

from __future__ import annotations

import functools
import itertools
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from reknit.network.reduction.block_sum import Blocks


def pair(left: Any, right: Any, _target: object = None) -> Any:
    """Add symbolically, so that a result records the order of all additions."""
    return left, right


def canonical(slots: int, size: int) -> Any:
    blocks = [
        functools.reduce(pair, range(first, min(first + size, slots)))
        for first in range(0, slots, size)
    ]
    return functools.reduce(pair, blocks)


def sums_of(blocks: Blocks, first: int, end: int) -> list[tuple[range, Any]]:
    """Add a worker's slots as early as `can_merge` allows."""
    sums: list[tuple[range, Any]] = []
    for slot in range(first, end):
        sums.append((range(slot, slot + 1), slot))
        while len(sums) > 1 and blocks.can_merge(sums[-2][0], sums[-1][0]):
            (left, a), (right, b) = sums[-2:]
            sums[-2:] = [(range(left.start, right.stop), pair(a, b))]
    return sums


@given(owned=st.lists(st.integers(1, 9), min_size=1, max_size=6), size=st.integers(1, 12))
def test_result_is_the_canonical_expression_for_any_assignment(owned: list[int], size: int) -> None:
    blocks, total, open_block = Blocks(size, sum(owned)), None, None
    for first, end in itertools.pairwise(itertools.accumulate(owned, initial=0)):
        total, open_block = blocks.add(total, open_block, sums_of(blocks, first, end), pair)
        assert (open_block is not None) == blocks.is_open(end)
    assert total == canonical(sum(owned), size)


def test_worker_needs_one_sum_for_each_whole_block() -> None:
    assert [slots for slots, _ in sums_of(Blocks(4, 16), 4, 12)] == [range(4, 8), range(8, 12)]


def test_first_worker_needs_one_sum_for_any_number_of_blocks() -> None:
    for size in (1, 4):
        assert [slots for slots, _ in sums_of(Blocks(size, 32), 0, 32)] == [range(32)]


def test_slots_stay_apart_when_another_worker_has_started_their_block() -> None:
    assert [slots for slots, _ in sums_of(Blocks(4, 8), 2, 6)] == [
        range(2, 3),
        range(3, 4),
        range(4, 6),
    ]
