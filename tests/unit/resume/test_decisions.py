"""Tests for the snapshot and checkpoint scheduling logic of `reknit.State`."""

from __future__ import annotations

import dataclasses

import pytest

from reknit.worker.restart.resume.schedule import SNAPSHOT_SHARE, Intervals, Measurements, plan
from reknit.worker.restart.resume.snapshot_format import Copy, Part, choose, complete_snapshots, place_shared

MEASURED = Measurements(
    step=7,
    negated_step=-7,
    postpone=0,
    stop_requested=0,
    writing=0,
    step_seconds=0.01,
    snapshot_seconds=1.0,
    digest_seconds=0.0,
    since_snapshot=5.0,
    since_checkpoint=5.0,
)


def planned(intervals: Intervals, **changes: float):
    return plan(intervals, dataclasses.replace(MEASURED, **changes), snapshot_step=4, checkpoint_step=0)


def test_snapshot_is_due_when_its_cost_is_within_the_budget() -> None:
    assert not planned(Intervals(), since_snapshot=0.99 / SNAPSHOT_SHARE).snapshot
    assert planned(Intervals(), since_snapshot=1.01 / SNAPSHOT_SHARE).snapshot
    assert planned(Intervals(), snapshot_seconds=0).snapshot


def test_ranks_coordinate_at_multiples_of_the_intervals() -> None:
    assert planned(Intervals()).next_coordination == 107
    assert planned(Intervals(snapshot_steps=4)).next_coordination == 8
    assert planned(Intervals(checkpoint_steps=10)).next_coordination == 10
    assert not planned(Intervals(snapshot_steps=4)).snapshot
    assert planned(Intervals(snapshot_steps=4), step=9).snapshot


def test_stop_saves_but_not_after_the_last_iteration_of_a_loop() -> None:
    stop = planned(Intervals(), stop_requested=1)
    assert (stop.snapshot, stop.checkpoint, stop.stop) == (True, True, True)
    postponed = planned(Intervals(), stop_requested=1, postpone=1)
    assert (postponed.snapshot, postponed.stop, postponed.next_coordination) == (False, False, 8)


def test_replicated_tensors_are_stored_once_and_spread_over_the_ranks() -> None:
    shared = [(f"weight{index}", index, 128) for index in range(6)]
    places, sizes = place_shared([[*shared, ("own", 100 + rank, 64)] for rank in range(3)])
    assert sizes == [2 * 128 + 64] * 3
    assert len(set(places.values())) == 9
    assert [places["own", 100 + rank, 64][0] for rank in range(3)] == [0, 1, 2]


def copies(number: int, step: int, *, ranks=(0, 1), digests=None, **fields) -> list[Copy]:
    parts = [
        Part(step=step, rank=rank, world_size=2, snapshot=(1, number), previous=(1, number - 1), **fields)
        for rank in ranks
    ]
    return [Copy(part=part, name="", node="", address="", last_step=step, digests=digests or {}) for part in parts]


@pytest.mark.parametrize(
    ("latest", "fixed_interval", "world_size", "expected"),
    [
        (copies(2, 20, digests={21: 0}), False, 2, 2),
        (copies(2, 20, ranks=[1], digests={21: 0}), False, 2, 1),  # Rank 0 died while writing the snapshot.
        # Resuming from the latest snapshot would leave no repeated step to verify.
        (copies(2, 20, seconds_since_previous=1.0), False, 2, 1),
        (copies(2, 20, seconds_since_previous=60.0), False, 2, 2),
        (copies(2, 20), True, 2, 2),
        (copies(2, 11), True, 2, 1),
        (copies(2, 11, planned=True), True, 2, 2),
        (copies(2, 11), True, 3, 2),
        (copies(2, 20, loop_ended=True), True, 2, 1),
    ],
)
def test_choice_of_snapshot(latest: list[Copy], fixed_interval: bool, world_size: int, expected: int) -> None:
    complete = complete_snapshots([*copies(1, 10), *latest])
    assert choose(complete, world_size, fixed_interval=fixed_interval) == (1, expected)


def test_resume_test_suspends_snapshots_but_not_a_stop() -> None:
    assert not planned(Intervals(snapshot_steps=1, checkpoint_steps=1), testing=1).snapshot
    assert planned(Intervals(), testing=1, signaled=1).checkpoint


@pytest.mark.parametrize(("digest_seconds", "interval"), [(0.0, 1), (0.00001, 1), (0.001, 34)])
def test_digest_interval_grows_with_the_cost_of_a_digest(digest_seconds, interval):
    measured = dataclasses.replace(MEASURED, digest_seconds=digest_seconds)
    assert plan(Intervals(), measured, snapshot_step=0, checkpoint_step=0).digest_interval == interval
