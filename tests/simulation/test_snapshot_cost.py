"""The cost of the real snapshot schedule under random failures, against fixed intervals."""

from __future__ import annotations

import functools

import numpy as np
import numpy.typing as npt
import pytest

from reknit.checkpoint.policy import DEFAULT_INTERVAL, CheckpointSchedule
from reknit.worker.state.schedule import Measurements, Schedule

HOUR = 3600
DAY = 24 * HOUR
MONTH = 30 * DAY
FAILURES = 20_000
HORIZON = 3 * DAY  # By then, only the snapshots of the checkpoints remain.
Times = npt.NDArray[np.float64]


@functools.cache
def snapshot_times(cost: float) -> Times:
    """Return when an attempt with steps of 2 s takes its snapshots. Every attempt is the same."""
    schedule = Schedule(CheckpointSchedule(), now=0.0)
    measured = Measurements(step_seconds=2.0, snapshot_seconds=cost)
    times = []
    for step, now in enumerate(range(2, HORIZON, 2), 1):
        measured.step = step
        measured.since_snapshot = now - schedule.snapshot_time
        measured.since_checkpoint = now - schedule.checkpoint_time
        measured.uptime = now - schedule.stable_since
        plan = schedule.plan(measured)
        if plan.snapshot:
            schedule.record_snapshot(step, now, cost)
            times.append(now)
        if plan.checkpoint:
            schedule.record_checkpoint(step, now)
    assert set(np.diff(times[-20:])) == {DEFAULT_INTERVAL}
    return np.concatenate([[0], times[:-1], np.arange(times[-1], 20 * MONTH, DEFAULT_INTERVAL)])


@pytest.mark.parametrize("between_failures", [HOUR, DAY, MONTH])
@pytest.mark.parametrize("cost", [0.1, 1.0])
def test_cost_is_close_to_that_of_the_best_fixed_interval(
    cost: float, between_failures: float
) -> None:
    lifetimes = np.random.default_rng(0).exponential(between_failures, FAILURES)
    times = snapshot_times(cost)
    taken = np.searchsorted(times, lifetimes) - 1
    actual = np.mean(taken * cost + lifetimes - times[taken])
    best = min(
        np.mean(lifetimes // interval * cost + lifetimes % interval)
        for interval in np.arange(2, DEFAULT_INTERVAL + 1, 2)
    )
    print(f"{actual / best:.2f} times the cost of the best fixed interval")
    assert actual <= 1.5 * best


@pytest.mark.parametrize("cost", [0.02, 0.1, 0.5, 1.0])
@pytest.mark.parametrize(("uptime", "least", "most"), [(10, 0.017, 0.0181), (DAY, 0, 0.005)])
def test_share_of_snapshots_and_digests(
    cost: float, uptime: float, least: float, most: float
) -> None:
    checkpoints = CheckpointSchedule()
    measured = Measurements(
        step_seconds=0.01, snapshot_seconds=cost, digest_seconds=cost / 5, uptime=uptime
    )
    steps = Schedule(checkpoints, now=0.0).digest_interval(measured)
    digests = measured.digest_seconds / (steps * measured.step_seconds)
    assert least < cost / checkpoints.snapshot_interval(cost, uptime) + digests < most
