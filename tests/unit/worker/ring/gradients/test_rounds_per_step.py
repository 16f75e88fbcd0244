"""Tests for choosing the number of accumulation rounds per step from a schedule or from the
gradient noise scale.
"""

from __future__ import annotations

import copy
import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit._utils.errors import UsageError
from reknit.worker.ring.gradients.accumulation import (
    MIN_STEPS_BETWEEN_CHANGES,
    Accumulation,
    GradientNoise,
    NoiseEstimate,
)

SLOTS = 4
LARGEST = 16


def steady(
    noise: NoiseEstimate, variance: float, signal: float, steps: int, largest: int = LARGEST
) -> list[NoiseEstimate]:
    """Return the estimates after observing the exact expected norms for a constant signal and
    variance.
    """
    found = []
    for _ in range(steps):
        count = noise.rounds * SLOTS
        noise.observe(
            mean_squared_norm=signal + variance,
            squared_norm_of_mean=signal + variance / count,
            count=count,
            slots=SLOTS,
            largest=largest,
        )
        found.append(copy.copy(noise))
    return found


def test_estimates_of_variance_and_signal_are_unbiased() -> None:
    """With sampled gradients, the smoothed estimates converge to the true values."""
    rng = np.random.default_rng(1)
    true, sigma, noise = rng.standard_normal(200), 3.0, NoiseEstimate()
    spreads, signals = [], []
    for _ in range(4000):
        slots = true + sigma * rng.standard_normal((SLOTS, 200))
        each, mean = float((slots**2).sum(1).mean()), float((slots.mean(0) ** 2).sum())
        noise.observe(
            mean_squared_norm=each,
            squared_norm_of_mean=mean,
            count=SLOTS,
            slots=SLOTS,
            largest=LARGEST,
        )
        spreads.append(noise.variance)
        signals.append(noise.signal)
    assert np.mean(spreads[200:]) == pytest.approx(200 * sigma**2, rel=0.02)
    assert np.mean(signals[200:]) == pytest.approx(float((true**2).sum()), rel=0.1)


@given(scale=st.floats(0.01, 1e4), rounds=st.sampled_from([1, 2, 4, 8, 16]))
def test_constant_noise_converges_to_stable_batch_size(scale: float, rounds: int) -> None:
    seen = steady(
        NoiseEstimate(rounds=rounds),
        variance=scale,
        signal=1.0,
        steps=12 * MIN_STEPS_BETWEEN_CHANGES,
    )
    last = {noise.rounds for noise in seen[-6 * MIN_STEPS_BETWEEN_CHANGES :]}
    assert len(last) == 1, "the batch size oscillates"
    size, wanted = last.pop(), scale / SLOTS
    assert size == LARGEST or wanted < 2 * size * (1 + 1e-9)
    assert size == 1 or wanted >= size / 2 * (1 - 1e-9)


@given(st.lists(st.tuples(st.floats(0, 1e30), st.floats(0, 1e30)), max_size=60))
def test_batch_size_stays_in_range_and_changes_one_level_at_a_time(
    norms: list[tuple[float, float]],
) -> None:
    noise, since = NoiseEstimate(), 0
    for each, mean in norms:
        before = noise.rounds
        noise.observe(
            mean_squared_norm=each,
            squared_norm_of_mean=mean,
            count=SLOTS * before,
            slots=SLOTS,
            largest=4,
        )
        since += 1
        assert noise.rounds in {1, 2, 4}
        if noise.rounds != before:
            assert {noise.rounds, before} in ({1, 2}, {2, 4})
            assert since >= MIN_STEPS_BETWEEN_CHANGES
            since = 0


@pytest.mark.parametrize(
    ("each", "mean", "count"),
    [(math.inf, 1.0, 4), (math.nan, math.nan, 4), (1.0, math.inf, 4), (1.0, 1.0, 1), (0, 0, 0)],
)
def test_uninformative_step_does_not_change_estimate(
    each: float, mean: float, count: float
) -> None:
    noise = NoiseEstimate(2, 1.0, 2.0, 5)
    noise.observe(each, mean, count, SLOTS, largest=8)
    assert noise == NoiseEstimate(2, 1.0, 2.0, 5)


def test_pure_noise_selects_largest_batch_and_no_noise_smallest() -> None:
    assert (
        steady(NoiseEstimate(), variance=1.0, signal=0.0, steps=5 * MIN_STEPS_BETWEEN_CHANGES)[
            -1
        ].rounds
        == LARGEST
    )
    assert (
        steady(
            NoiseEstimate(rounds=16), variance=0.0, signal=1.0, steps=5 * MIN_STEPS_BETWEEN_CHANGES
        )[-1].rounds
        == 1
    )


@pytest.mark.parametrize(
    ("spec", "at", "rounds"),
    [
        (1, 0, 1),
        (4, 0, 4),
        (4, 9, 4),
        ({0: 1, 10: 4}, 9, 1),
        ({10: 4, 0: 2}, 10, 4),
        ({10: 4}, 3, 1),
        ({}, 3, 1),
    ],
)
def test_schedule_gives_rounds_for_step_starting_at_index(spec: Any, at: int, rounds: int) -> None:
    accumulation = Accumulation(SLOTS, spec)
    while accumulation.continues_after(at + accumulation.rounds_done):
        accumulation.add({}, (), 1)
    assert accumulation.rounds_done + 1 == rounds


def test_single_round_parses_to_empty_schedule() -> None:
    for spec in (1, {0: 1}, {}):
        assert Accumulation(SLOTS, spec).schedule == {}


@pytest.mark.parametrize("spec", [0, -1, {0: 0}, {-1: 2}, {0: 1.5}, {"a": 2}, True, 2.0, "4"])
def test_invalid_schedule_is_rejected(spec: Any) -> None:
    with pytest.raises(UsageError, match="accumulate"):
        Accumulation(SLOTS, spec)


@pytest.mark.parametrize("largest", [0, 1, 3, 6, -2])
def test_largest_must_be_power_of_two(largest: int) -> None:
    with pytest.raises(UsageError, match="power of two"):
        GradientNoise(largest)
