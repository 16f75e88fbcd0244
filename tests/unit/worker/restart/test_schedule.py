"""Tests when the ranks save, and for how long a save waits for an optimizer step."""

from __future__ import annotations

import dataclasses
import math

import pytest

from reknit.checkpoint.policy import SNAPSHOT_SHARE, CheckpointSchedule
from reknit.job.run.stopping import accumulation_timeout
from reknit.worker.restart.schedule import (
    MAX_WAIT_SECONDS,
    MIN_WAIT_STEPS,
    Measurements,
    ResizeWindow,
    SavePlan,
    Schedule,
)

NEVER = 10**9
MEASURED = Measurements(step=7, step_seconds=0.01, snapshot_seconds=1.0, since_snapshot=5.0)


def create(
    snapshot_steps: int | None = None, checkpoint_steps: int = 0, taken: tuple[int, ...] = (1, 4)
) -> Schedule:
    schedule = Schedule(CheckpointSchedule(checkpoint_steps), now=0.0)
    schedule.start_training(snapshot_steps)
    for step in taken:
        schedule.record_snapshot(step, now=0.0)
    return schedule


def planned(schedule: Schedule, **changes: float) -> SavePlan:
    return schedule.plan(dataclasses.replace(MEASURED, **changes))


def test_snapshot_is_due_when_its_cost_is_within_the_budget() -> None:
    assert not planned(create(), since_snapshot=0.99 / SNAPSHOT_SHARE).snapshot
    assert planned(create(), since_snapshot=1.01 / SNAPSHOT_SHARE).snapshot


def test_cost_of_the_first_snapshot_does_not_set_the_interval() -> None:
    schedule = create(taken=())
    assert planned(schedule, step=1).snapshot
    schedule.record_snapshot(1, now=0.0)
    assert planned(schedule, snapshot_seconds=60.0).snapshot
    schedule.record_snapshot(7, now=0.0)
    assert not planned(schedule, step=9, snapshot_seconds=60.0).snapshot


@pytest.mark.parametrize("obstacle", ["is_copying", "is_allocating"])
def test_only_a_save_that_is_due_by_time_is_postponed(obstacle: str) -> None:
    busy = {obstacle: True}
    assert planned(create(), since_snapshot=NEVER, since_checkpoint=NEVER).can_postpone
    assert not planned(create(), since_snapshot=NEVER, since_checkpoint=NEVER, **busy).snapshot
    assert planned(create(snapshot_steps=7), **busy) == SavePlan(snapshot=True)
    assert planned(create(), trainer_saved=True, **busy) == SavePlan(True, checkpoint=True)
    assert planned(create(checkpoint_steps=7), **busy) == SavePlan(True, checkpoint=True)
    assert planned(create(), requested_step=7, **busy) == SavePlan(True, checkpoint=True)
    assert planned(create(), stop_requested=True, **busy) == SavePlan(True, True, stop=True)


def test_checkpoint_of_a_trainer_stays_due_while_an_earlier_one_is_written() -> None:
    schedule = create()
    assert planned(schedule, step=7, trainer_saved=True, writing=True) == SavePlan(snapshot=True)
    schedule.record_snapshot(7, now=0.0)
    assert planned(schedule, step=8).checkpoint
    schedule.record_checkpoint(8, now=0.0)
    assert not planned(schedule, step=9).checkpoint


def test_expensive_state_is_not_saved_again_directly_after_a_resume() -> None:
    cheap, fixed, expensive = create(taken=()), create(100, taken=()), create(taken=())
    assert not cheap.keep_interval(0.01, now=0.0)
    assert not fixed.keep_interval(1.0, now=0.0)
    expensive.record_checkpoint(0, -math.inf)
    assert expensive.keep_interval(1.0, now=0.0)

    def at(now: float) -> SavePlan:
        return planned(
            expensive, since_snapshot=now, since_checkpoint=now - expensive.checkpoint_time
        )

    assert not at(0.99 / SNAPSHOT_SHARE).snapshot
    assert at(1.01 / SNAPSHOT_SHARE).checkpoint


def test_wrong_copy_is_repeated_at_once() -> None:
    schedule = create(snapshot_steps=100)
    schedule.repeat_snapshot()
    assert planned(schedule).snapshot
    schedule.record_snapshot(7, now=0.0)
    assert not planned(schedule, step=8).snapshot


def test_checkpoint_is_due_after_the_default_interval_or_a_request() -> None:
    assert not planned(create(), since_checkpoint=299.0).checkpoint
    assert planned(create(), since_checkpoint=301.0).checkpoint
    assert planned(create(), requested_step=7).checkpoint
    assert not planned(create(), requested_step=8).checkpoint


def test_ranks_coordinate_at_multiples_of_the_intervals() -> None:
    for schedule, next_point in [(create(), 107), (create(4), 8), (create(None, 10), 10)]:
        assert not planned(schedule).snapshot
        assert schedule.next_point == next_point
    assert planned(create(4), step=9).snapshot


def test_stop_saves_but_not_after_the_last_iteration_of_a_loop() -> None:
    schedule = create()
    assert planned(schedule, stop_requested=True, must_postpone_save=True) == SavePlan()
    assert schedule.next_point == 8
    assert planned(schedule, stop_requested=True) == SavePlan(
        snapshot=True, checkpoint=True, stop=True
    )


def test_one_maximum_combines_the_measurements_of_the_ranks() -> None:
    first = Measurements(step=3, lowest_step=3, stop_timeout=2.5)
    second = Measurements(step=4, lowest_step=4, stop_timeout=9, resize_window=ResizeWindow.NOW)
    combined = Measurements.unpack(list(map(max, first.pack(), second.pack())))
    assert combined == dataclasses.replace(second, lowest_step=3, stop_timeout=2.5)


def test_resume_test_suspends_snapshots_but_not_a_stop() -> None:
    assert not planned(create(1, 1), is_snapshot_pinned=True).snapshot
    assert planned(create(), is_snapshot_pinned=True, signaled=True).checkpoint


@pytest.mark.parametrize(("digest_seconds", "interval"), [(0.0, 1), (0.00001, 1), (0.001, 34)])
def test_digest_interval_grows_with_the_cost_of_a_digest(digest_seconds, interval):
    measured = dataclasses.replace(MEASURED, digest_seconds=digest_seconds)
    assert create().digest_interval(measured) == interval


def test_checkpoint_by_steps_is_postponed_while_storage_is_busy() -> None:
    assert not planned(create(checkpoint_steps=5), writing=True).checkpoint
    assert planned(create(checkpoint_steps=5)).checkpoint


def saved_steps(
    accumulation: int, steps: range, *, seconds: float = 0.01, **flags: float
) -> list[int]:
    """Return the steps after which the ranks save, if a save is due after each of them."""
    schedule = create(1, taken=())
    saved = [0]
    for step in steps:
        measured = Measurements(
            step=step,
            lowest_step=step,
            writing=0,
            step_seconds=seconds,
            snapshot_seconds=1.0,
            digest_seconds=0.0,
            since_snapshot=(step - saved[-1]) * seconds,
            since_checkpoint=0.0,
            accumulating=step % accumulation != 0,
            update_step=step - step % accumulation,
            update_interval=accumulation if step >= 2 * accumulation else 1,
            **flags,
        )
        if schedule.plan(measured).snapshot:
            saved.append(step)
    return saved[1:]


def test_save_waits_for_optimizer_step() -> None:
    assert saved_steps(6, range(1, 20)) == [6, 12, 18]


def test_only_first_save_waits_when_optimizer_never_steps() -> None:
    assert saved_steps(NEVER, range(1, 50)) == list(range(1 + MIN_WAIT_STEPS, 50))


def test_save_waits_for_long_accumulation_once_its_length_is_known() -> None:
    assert saved_steps(256, range(1, 1100))[-3:] == [512, 768, 1024]


def test_wait_ends_at_timeout() -> None:
    assert saved_steps(1000, range(2001, 2500), seconds=1.0)[0] == 2001 + MAX_WAIT_SECONDS


def test_stop_leaves_time_for_its_checkpoint() -> None:
    def stopped_step(checkpoint_seconds: float) -> int:
        timeout = accumulation_timeout(30.0, checkpoint_seconds)
        return saved_steps(8, range(1, 20), seconds=1.0, stop_requested=1, stop_timeout=timeout)[0]

    assert [stopped_step(seconds) for seconds in (1.0, 15.0, 25.0)] == [8, 4, 1]


def test_position_that_cannot_be_restored_is_never_saved() -> None:
    assert saved_steps(NEVER, range(1, 100), must_postpone_save=1) == []


def test_wait_has_no_timeout_when_job_may_be_resized() -> None:
    assert saved_steps(1000, range(2001, 3500), seconds=1.0, may_resize=1) == [3000]


def test_non_finite_gradients_of_idle_optimizer_do_not_prevent_saves() -> None:
    schedule = create(taken=())
    saved = []
    for step in range(1, 14):
        measured = Measurements(step=step, update_step=step - step % 4)
        if schedule.plan_for_non_finite_gradients(SavePlan(snapshot=True), measured).snapshot:
            schedule.record_snapshot(step, now=0.0)
            saved.append(step)
    assert saved == [4, 8, 12]


def test_stop_keeps_previous_state_when_gradients_are_suspect() -> None:
    schedule = create()
    plan = planned(schedule, stop_requested=True)
    assert schedule.plan_for_non_finite_gradients(plan, MEASURED) == SavePlan(stop=True)


def test_late_stop_keeps_previous_snapshot_when_job_may_be_resized() -> None:
    inside = {
        "step": 10,
        "update_step": 8,
        "update_interval": 8,
        "accumulating": True,
        "stop_requested": True,
        "may_resize": True,
    }
    assert planned(create(), **inside) == SavePlan(stop=True)
    for change in (
        {"may_resize": False},
        {"accumulating": False},
        {"update_interval": 1},
        {"step": 8 + MIN_WAIT_STEPS},
    ):
        assert planned(create(), **inside | change).snapshot
