"""Tests for splitting evaluation work among workers and merging their scores, without processes."""

from __future__ import annotations

import itertools
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.worker.ring.training.evaluation_scores import (
    ScoreTable,
    WorkSplit,
    describe_difference,
    pack,
    split_evenly,
    unpack,
)

NAMES = ["a", "b", "c", "d"]
never = lambda _member: False  # noqa: E731
always = lambda _member: True  # noqa: E731


@given(st.integers(0, 50), st.integers(1, 9))
def test_split_is_complete_contiguous_and_even(count: int, members: int) -> None:
    shares = split_evenly(range(count), [str(i) for i in range(members)])
    assert list(itertools.chain(*shares.values())) == list(range(count))
    sizes = [len(s) for s in shares.values()]
    assert max(sizes) - min(sizes) <= 1


@given(
    count=st.integers(0, 30),
    members=st.integers(1, 4),
    dead=st.sets(st.integers(0, 3)),
    order=st.randoms(use_true_random=False),
)
def test_all_work_is_done_when_some_members_never_start(
    count: int, members: int, dead: set[int], order: object
) -> None:
    """As long as one member is alive, any interleaving evaluates every micro-batch."""
    names = NAMES[:members]
    alive = [n for i, n in enumerate(names) if i not in dead] or names[:1]
    shares = {n: WorkSplit(range(count), names, n) for n in alive}
    done: set[int] = set()
    for _ in range(3 * count + 10):
        who = order.choice(alive)  # type: ignore[attr-defined]
        number = shares[who].next(done, always)
        if number is not None:
            assert number not in done
            done.add(number)
    assert done == set(range(count))


def test_worker_takes_own_share_then_steals_from_end_of_longest() -> None:
    shares = WorkSplit(range(9), ["a", "b", "c"], "a")
    done: set[int] = set()
    taken = []
    for _ in range(6):
        number = shares.next(done | {3}, never)
        assert number is not None
        taken.append(number)
        done.add(number)
    assert taken[:3] == [0, 1, 2]
    assert taken[3] == 7, "c has the longest queue; 8 is reserved for the worker closer to c"
    assert set(taken[3:]) == {7, 5, 8}
    assert shares.next(done | {3}, never) is None, "the owners are already evaluating the rest"
    assert shares.next(done | {3}, always) in (4, 6)


def test_idle_workers_steal_different_micro_batches() -> None:
    """Three workers are idle and d has ten micro-batches left."""
    firsts = []
    for name in ("a", "b", "c"):
        shares = WorkSplit(range(10), NAMES, name)
        shares._remaining = {m: type(shares._own)() for m in NAMES if m != name}
        shares._remaining["d"].extend(range(10))
        shares._own.clear()
        firsts.append(shares.next(set(), never))
    assert len(set(firsts)) == 3


def test_non_member_only_steals_work() -> None:
    shares = WorkSplit(range(4), ["a", "b"], "x")
    assert shares.next(set(), never) in (1, 3)
    assert WorkSplit(range(1), ["a"], "x").next(set(), never) is None


SUMS = {"loss": (1.5, 2.0), "acc": (1.0, 2.0)}


def test_first_published_score_wins() -> None:
    table = ScoreTable()
    assert table.add("a", 1, [(0, SUMS), (1, SUMS)]) == []
    assert table.add("b", 1, [(1, dict(SUMS))]) == []
    (found,) = table.add("b", 1, [(0, {**SUMS, "loss": (1.25, 2.0)})])
    assert (found.number, found.first_worker) == (0, "a")
    assert found.detail == "loss is 1.5 / 2.0 in the first result, but 1.25 / 2.0 in the second"
    assert table.means(2) == {"acc": 0.5, "loss": 0.75}


def test_scores_are_compared_bitwise() -> None:
    assert describe_difference({"a": (math.nan, 1.0)}, {"a": (math.nan, 1.0)}) is None
    assert describe_difference({"a": (0.0, 1.0)}, {"a": (-0.0, 1.0)}) is not None
    assert "only the second" in describe_difference({}, {"a": (0.0, 1.0)})
    assert "only the first" in describe_difference({"a": (0.0, 1.0)}, {})


def test_scores_of_older_generation_can_be_invalidated() -> None:
    table = ScoreTable()
    table.add("a", 3, [(0, SUMS)])
    table.add("a", 4, [(1, SUMS)])
    table.invalidate_before(4)
    assert (0 in table, 1 in table, len(table), table.invalidations) == (False, True, 1, 1)


names = st.sampled_from(["loss", "acc", "é"])
numbers = st.floats(allow_nan=False)


@given(st.dictionaries(st.integers(0, 99), st.dictionaries(names, st.tuples(numbers, numbers))))
def test_scores_round_trip_with_different_metrics_per_micro_batch(measured: dict) -> None:
    assert dict(unpack(pack(measured))) == measured


def test_scores_with_inconsistent_lengths_are_rejected() -> None:
    (scores,) = pack({0: SUMS})
    import msgspec

    with pytest.raises(ValueError, match="2 scores for 2 micro-batches"):
        unpack([msgspec.structs.replace(scores, numbers=(0, 1))])
    with pytest.raises(ValueError, match="zip"):
        unpack([msgspec.structs.replace(scores, weights=(1.0,))])
