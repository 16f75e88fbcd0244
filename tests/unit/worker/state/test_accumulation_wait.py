"""Tests for how long a save waits for an optimizer step."""

from __future__ import annotations

from dataclasses import replace

import pytest

from reknit.job.run.grace import accumulation_timeout
from reknit.worker.state.accumulation_wait import (
    MIN_STEPS,
    TIMEOUT,
    AccumulationWait,
    NonFiniteWait,
)
from reknit.worker.state.measurements import Measurements
from reknit.worker.state.schedule import Intervals, Restrictions, plan

NEVER = 10**9
IDLE = Measurements()


def saved_steps(
    accumulation: int, steps: range, *, seconds: float = 0.01, **flags: float
) -> list[int]:
    """Return the steps after which the ranks save, if a save is due after each of them."""
    wait = AccumulationWait()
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
        if not wait.advance(measured, is_due=True):
            saved.append(step)
    return saved[1:]


def test_save_waits_for_optimizer_step() -> None:
    assert saved_steps(6, range(1, 20)) == [6, 12, 18]


def test_only_first_save_waits_when_optimizer_never_steps() -> None:
    assert saved_steps(NEVER, range(1, 50)) == list(range(1 + MIN_STEPS, 50))


def test_save_waits_for_long_accumulation_once_its_length_is_known() -> None:
    assert saved_steps(256, range(1, 1100))[-3:] == [512, 768, 1024]


def test_wait_ends_at_timeout() -> None:
    assert saved_steps(1000, range(2001, 2500), seconds=1.0)[0] == 2001 + TIMEOUT


def test_stop_leaves_time_for_its_checkpoint() -> None:
    def stopped_step(checkpoint_seconds: float) -> int:
        timeout = accumulation_timeout(30.0, checkpoint_seconds)
        return saved_steps(8, range(1, 20), seconds=1.0, stop_requested=1, stop_timeout=timeout)[0]

    assert [stopped_step(seconds) for seconds in (1.0, 15.0, 25.0)] == [8, 4, 1]


def test_non_finite_gradients_of_idle_optimizer_do_not_prevent_saves() -> None:
    wait = NonFiniteWait()
    saved = [0]
    for step in range(1, 14):
        if not wait.record_non_finite(
            replace(IDLE, step=step, update_step=step - step % 4), snapshot_step=saved[-1]
        ):
            saved.append(step)
    assert saved == [0, 4, 8, 12]


@pytest.mark.parametrize("in_memory", [True, False])
def test_stop_keeps_previous_state_when_gradients_are_suspect(in_memory: bool) -> None:
    measured = replace(IDLE, step=5, stop_requested=1)
    planned = plan(
        Intervals(in_memory=in_memory),
        measured,
        Restrictions(suspect_gradients=True),
        snapshot_step=1,
        checkpoint_step=0,
    )
    assert (planned.stop, planned.snapshot, planned.checkpoint) == (True, False, False)


def test_position_that_cannot_be_restored_is_never_saved() -> None:
    assert saved_steps(NEVER, range(1, 100), must_postpone_save=1) == []


def test_wait_has_no_timeout_when_job_may_be_resized() -> None:
    assert saved_steps(1000, range(2001, 3500), seconds=1.0, may_resize=1) == [3000]


def test_late_stop_keeps_previous_snapshot_when_job_may_be_resized() -> None:
    inside = replace(
        IDLE,
        step=10,
        update_step=8,
        update_interval=8,
        accumulating=1,
        stop_requested=1,
        may_resize=1,
    )
    wait = AccumulationWait()
    assert wait.abandons_accumulation(inside)
    for change in (
        {"may_resize": 0},
        {"accumulating": 0},
        {"update_interval": 1},
        {"step": 8 + MIN_STEPS},
    ):
        assert not wait.abandons_accumulation(replace(inside, **change))
    planned = plan(
        Intervals(),
        inside,
        Restrictions(incomplete_update=True),
        snapshot_step=8,
        checkpoint_step=0,
    )
    assert (planned.stop, planned.snapshot) == (True, False)
