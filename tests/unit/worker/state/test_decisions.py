"""Tests for the snapshot and checkpoint scheduling logic of `reknit.State`."""

from __future__ import annotations

import dataclasses

import pytest

from reknit.checkpoint.policy import SNAPSHOT_SHARE, CheckpointSchedule
from reknit.worker.state.checkpoints.rank_checkpoints import Wait, keeps_waiting
from reknit.worker.state.measurements import Measurements, ResizeWindow, pack, unpack
from reknit.worker.state.schedule import Intervals, Restrictions, plan
from reknit.worker.state.snapshots.parts import Part, PartCopy, choose, complete_snapshots

MEASURED = Measurements(
    step=7,
    lowest_step=7,
    must_postpone_save=0,
    stop_requested=0,
    writing=0,
    step_seconds=0.01,
    snapshot_seconds=1.0,
    digest_seconds=0.0,
    since_snapshot=5.0,
    since_checkpoint=5.0,
)


def planned(intervals: Intervals, restrictions: Restrictions | None = None, **changes: float):
    measured = dataclasses.replace(MEASURED, **changes)
    return plan(
        intervals, measured, restrictions or Restrictions(), snapshot_step=4, checkpoint_step=0
    )


def test_snapshot_is_due_when_its_cost_is_within_the_budget() -> None:
    assert not planned(Intervals(), since_snapshot=0.99 / SNAPSHOT_SHARE).snapshot
    assert planned(Intervals(), since_snapshot=1.01 / SNAPSHOT_SHARE).snapshot
    assert planned(Intervals(), snapshot_seconds=0).snapshot


def test_checkpoint_is_due_after_the_default_interval_or_a_request() -> None:
    assert not planned(Intervals(), since_checkpoint=299.0).checkpoint
    assert planned(Intervals(), since_checkpoint=301.0).checkpoint
    assert planned(Intervals(), requested_step=7).checkpoint
    assert not planned(Intervals(), requested_step=8).checkpoint


def test_ranks_coordinate_at_multiples_of_the_intervals() -> None:
    assert planned(Intervals()).next_coordination == 107
    assert planned(Intervals(snapshot_steps=4)).next_coordination == 8
    assert planned(Intervals(checkpoints=CheckpointSchedule(10))).next_coordination == 10
    assert not planned(Intervals(snapshot_steps=4)).snapshot
    assert planned(Intervals(snapshot_steps=4), step=9).snapshot


def test_stop_saves_but_not_after_the_last_iteration_of_a_loop() -> None:
    stop = planned(Intervals(), stop_requested=1)
    assert (stop.snapshot, stop.checkpoint, stop.stop) == (True, True, True)
    postponed = planned(Intervals(), Restrictions(must_postpone_save=True), stop_requested=1)
    assert (postponed.snapshot, postponed.stop, postponed.next_coordination) == (False, False, 8)


def test_one_maximum_combines_the_measurements_of_the_ranks() -> None:
    first = Measurements(step=3, lowest_step=3, stop_timeout=2.5)
    second = Measurements(step=4, lowest_step=4, stop_timeout=9, resize_window=ResizeWindow.NOW)
    combined = unpack(list(map(max, pack(first), pack(second))))
    assert combined == dataclasses.replace(second, lowest_step=3, stop_timeout=2.5)


def copies(number: int, step: int, *, ranks=(0, 1), digests=None, **fields) -> list[PartCopy]:
    parts = [
        Part(
            step=step,
            rank=rank,
            world_size=2,
            snapshot=(1, number),
            previous=(1, number - 1),
            **fields,
        )
        for rank in ranks
    ]
    return [
        PartCopy(part=part, name="", node="", address="", last_step=step, has_digests=bool(digests))
        for part in parts
    ]


@pytest.mark.parametrize(
    ("latest", "fixed_interval", "world_size", "expected"),
    [
        (copies(2, 20, digests={21: 0}), False, 2, 2),
        # Rank 0 died while writing the snapshot.
        (copies(2, 20, ranks=[1], digests={21: 0}), False, 2, 1),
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
def test_choice_of_snapshot(
    latest: list[PartCopy], fixed_interval: bool, world_size: int, expected: int
) -> None:
    complete = complete_snapshots([*copies(1, 10), *latest])
    assert choose(complete, world_size, fixed_interval=fixed_interval) == (1, expected)


def test_resume_test_suspends_snapshots_but_not_a_stop() -> None:
    assert not planned(
        Intervals(snapshot_steps=1, checkpoints=CheckpointSchedule(1)), is_snapshot_pinned=1
    ).snapshot
    assert planned(Intervals(), is_snapshot_pinned=1, signaled=1).checkpoint


@pytest.mark.parametrize(("digest_seconds", "interval"), [(0.0, 1), (0.00001, 1), (0.001, 34)])
def test_digest_interval_grows_with_the_cost_of_a_digest(digest_seconds, interval):
    assert planned(Intervals(), digest_seconds=digest_seconds).digest_interval == interval


def test_checkpoint_by_steps_is_postponed_while_storage_is_busy() -> None:
    intervals = Intervals(checkpoints=CheckpointSchedule(every_steps=5))
    assert not planned(intervals, writing=1).checkpoint
    assert planned(intervals, writing=0).checkpoint


@pytest.mark.parametrize(
    ("age", "idle", "has_stalled", "expected"),
    [
        (1, 1, False, set(Wait)),
        (900, 1, False, {Wait.UNTIL_STALLED, Wait.THROUGH_OUTAGE}),
        (60, 60, False, {Wait.THROUGH_OUTAGE}),
        (0, 0, True, {Wait.THROUGH_OUTAGE}),
        (301, 301, False, set()),
    ],
)
def test_wait_for_storage_depends_on_its_progress(
    age: float, idle: float, has_stalled: bool, expected: set
) -> None:
    assert {
        wait for wait in Wait if keeps_waiting(wait, age=age, idle=idle, has_stalled=has_stalled)
    } == expected
