"""The cost of the real snapshot schedule under random failures, against fixed intervals."""

from __future__ import annotations

import functools
import math

import numpy as np
import numpy.typing as npt
import pytest

from reknit.checkpoint.policy import DEFAULT_INTERVAL, CheckpointSchedule
from reknit.worker.restart.schedule import Measurements, Schedule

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
            schedule.record_snapshot(step, now)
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


def intervals(cost: float, digest_cost: float, uptime: float) -> tuple[float, float]:
    """Return the seconds between two snapshots, and between two digests."""
    checkpoints = CheckpointSchedule()
    measured = Measurements(
        step_seconds=0.01, snapshot_seconds=cost, digest_seconds=digest_cost, uptime=uptime
    )
    steps = Schedule(checkpoints, now=0.0).digest_interval(measured)
    return checkpoints.snapshot_interval(cost, uptime), steps * measured.step_seconds


@pytest.mark.parametrize("cost", [0.02, 0.1, 0.5, 1.0])
def test_new_job_spends_fixed_shares_on_snapshots_and_digests(cost: float) -> None:
    snapshots, digests = intervals(cost, cost / 3, uptime=10)
    assert (cost / snapshots, cost / 3 / digests) == pytest.approx((0.015, 0.003), rel=0.01)


@pytest.mark.parametrize("cost", [0.02, 0.1, 0.5, 1.0])
def test_stable_job_spends_under_half_a_percent(cost: float) -> None:
    """A digest reads the weights, which are a third of a snapshot with Adam."""
    snapshots, digests = intervals(cost, cost / 3, uptime=DAY)
    count = math.ceil(snapshots / digests)  # The step after a snapshot always has a digest.
    assert (cost + count * cost / 3) / snapshots < 0.005
