"""Tests that slots are rebalanced only when measured speeds differ significantly and
persistently.
"""

from __future__ import annotations

import itertools
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import JobSubmitted, RunConfiguration, ShardsPlanned, WorkerHeartbeat
from reknit.job.sampling.micro_batch_assignment import optimal_step_seconds, shares, split
from reknit.services.shards.decide import ShardsState, faster_split
from support.services.history import member, registered, world
from support.services.reducer_harness import ReducerHarness

TERMS = RunConfiguration(slots=8, micro_batch=2, samples=100, epochs=2, seed=1)


def make_harness(*workers: str) -> ReducerHarness[ShardsState]:
    log: ReducerHarness[ShardsState] = ReducerHarness(ShardsState.decide, ShardsState("j"))
    log.publish(JobSubmitted(run="r1", script="t.py"), *(registered(w, TERMS) for w in workers))
    log.publish(world(1, *(member(w) for w in workers)))
    return log


def run(
    log: ReducerHarness[ShardsState], seconds: float, speed: dict[str, float], generation: int = 1
) -> None:
    """Advance time with four heartbeats per second.

    `speed` maps each worker to its seconds per slot.
    """
    for _ in range(int(seconds * 4)):
        log.tick(0.25)
        slots = {r.worker: r.end - r.first for r in log.events(ShardsPlanned)[-1].ranges}
        for worker, per_slot in speed.items():
            log.heartbeat(
                WorkerHeartbeat(
                    worker=worker,
                    incarnation=1,
                    generation=generation,
                    step=1,
                    committed=1,
                    compute_seconds=per_slot if slots.get(worker) else 0.0,
                    slots=slots.get(worker, 0),
                )
            )


def counts(log: ReducerHarness[ShardsState]) -> dict[str, int]:
    return {r.worker: r.end - r.first for r in log.events(ShardsPlanned)[-1].ranges}


def test_straggler_gets_fewer_slots_until_it_recovers() -> None:
    log = make_harness("a", "b")
    run(log, 9, {"a": 0.05, "b": 0.25})
    assert len(log.events(ShardsPlanned)) == 1, (
        "rebalancing requires three checks at least five seconds apart"
    )
    run(log, 8, {"a": 0.05, "b": 0.25})
    assert counts(log) == {"a": 7, "b": 1}
    assert (
        "b takes 250 ms per slot and the others 50 ms, so it gets 1 of 8 slots instead of 4"
        in log.events(ShardsPlanned)[-1].reason
    )
    run(log, 60, {"a": 0.05, "b": 0.05})
    assert counts(log) == {"a": 4, "b": 4}
    assert len(log.events(ShardsPlanned)) == 3


def test_small_speed_differences_do_not_change_plan() -> None:
    log = make_harness("a", "b", "c")
    rng = random.Random(1)
    for _ in range(100):
        run(log, 1, {w: 0.05 * rng.uniform(0.9, 1.1) for w in "abc"})
    assert len(log.events(ShardsPlanned)) == 1


def test_brief_slowdown_does_not_change_plan() -> None:
    log = make_harness("a", "b")
    for _ in range(6):
        run(log, 5, {"a": 0.05, "b": 0.5})
        run(log, 12, {"a": 0.05, "b": 0.05})
    assert len(log.events(ShardsPlanned)) == 1


def test_rebalancing_backs_off_for_oscillating_worker() -> None:
    log = make_harness("a", "b")
    for slow in itertools.islice(itertools.cycle((0.25, 0.05)), 20):
        run(log, 20, {"a": 0.05, "b": slow})
    changes = len(log.events(ShardsPlanned)) - 1
    assert 1 <= changes <= 8, changes


def test_submillisecond_differences_do_not_change_plan() -> None:
    log = make_harness("a", "b")
    run(log, 60, {"a": 0.00001, "b": 0.00009})
    assert len(log.events(ShardsPlanned)) == 1


def test_plan_is_unchanged_while_any_worker_is_unmeasured() -> None:
    log = make_harness("a", "b")
    run(log, 60, {"a": 0.05})
    assert len(log.events(ShardsPlanned)) == 1


def test_straggler_keeps_small_share_after_membership_change() -> None:
    log = make_harness("a", "b", "c")
    run(log, 16, {"a": 0.05, "b": 0.15, "c": 0.05})
    assert counts(log)["b"] == 1
    log.publish(world(2, member("a"), member("b"), removed=("c",)))
    assert counts(log) == {"a": 6, "b": 2}


def test_heartbeats_from_different_generation_are_ignored() -> None:
    log = make_harness("a", "b")
    run(log, 60, {"a": 0.05, "b": 0.5}, generation=7)
    assert len(log.events(ShardsPlanned)) == 1


@pytest.mark.parametrize(
    ("slots", "seconds", "expected"),
    [
        (8, (1.0, 1.0), (4, 4)),
        (8, (1.0, 4.0), (7, 1)),
        (8, (1.0, 100.0), (7, 1)),
        (2, (1.0, 1.0, 1.0), (1, 1, 0)),
        (2, (5.0, 1.0, 1.0), (0, 1, 1)),
        (1, (1.0,), (1,)),
    ],
)
def test_shares(slots: int, seconds: tuple[float, ...], expected: tuple[int, ...]) -> None:
    assert shares(slots, seconds) == expected


@given(
    slots=st.integers(1, 10),
    seconds=st.lists(st.floats(0.01, 10.0), min_size=1, max_size=4),
)
def test_shares_are_optimal(slots: int, seconds: list[float]) -> None:
    best = shares(slots, seconds)
    assert sum(best) == slots
    enough = slots >= len(seconds)
    least = 1 if enough else 0
    every = (
        c
        for c in itertools.product(range(slots + 1), repeat=len(seconds))
        if sum(c) == slots and min(c) >= least
    )
    fastest = min(max(n * s for n, s in zip(c, seconds, strict=True)) for c in every)
    assert optimal_step_seconds(slots, seconds) == pytest.approx(fastest)


@given(slots=st.integers(1, 64), seconds=st.lists(st.floats(0.001, 9.0), min_size=1, max_size=12))
def test_split_by_speed_covers_all_slots(slots: int, seconds: list[float]) -> None:
    workers = [f"w{i}" for i in range(len(seconds))]
    ranges = split(slots, workers, shares(slots, seconds))
    assert [r.worker for r in ranges] == workers
    assert ranges[0].first == 0
    assert ranges[-1].end == slots
    assert all(a.end == b.first for a, b in itertools.pairwise(ranges))


def test_split_changes_only_for_a_gain() -> None:
    even, better = split(8, ["a", "b"]), split(8, ["a", "b"], [7, 1])
    seconds = {"a": 0.1, "b": 0.4}
    assert faster_split(even, seconds) == better
    assert faster_split(better, seconds) is None


@given(st.lists(st.sampled_from((0.1, 0.2, 0.3, 0.7)), min_size=1, max_size=9), st.integers(0, 40))
def test_shares_match_greedy_reference_implementation(seconds: list[float], slots: int) -> None:
    """The reference gives each slot to the worker that would finish it first, which is simple but
    slow.
    """
    counts = [1 if slots >= len(seconds) else 0] * len(seconds)
    while sum(counts) < slots:
        counts[min(range(len(counts)), key=lambda j: ((counts[j] + 1) * seconds[j], j))] += 1
    assert shares(slots, seconds) == tuple(counts)
