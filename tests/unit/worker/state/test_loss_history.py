"""Tests for the rule that detects loss spikes."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable

import msgspec
import pytest

from reknit.worker.state.loss_history import (
    MAX_SPIKES,
    WINDOW,
    LossHistory,
)

STEADY = [2.0, 2.1] * 100


def after(
    values: Iterable[float], history: LossHistory | None = None, *, every: int = 1
) -> LossHistory:
    history = history or LossHistory()
    start = history.first_step if history.latest_step is None else history.latest_step + every
    for index, value in enumerate(values):
        history.observe(start + index * every, value)
    return history


ORDINARY: dict[str, Callable[[random.Random, int], float]] = {
    "decaying": lambda rng, step: 2 + 8 * math.exp(-step / 200) + rng.gauss(0, 0.2),
    "heavy-tailed": lambda rng, _: rng.lognormvariate(0, 1.5),
    "negative": lambda rng, step: -step / 100 + rng.gauss(0, 1),
    "zero at first": lambda rng, step: 0.0 if step < 300 else rng.gauss(0.002, 0.001),
    "converged with bursts": lambda _, step: math.exp(-step / 50) + 0.02 * (step % 700 > 680),
    "rare difficult batches": lambda _, step: 500.0 if step % 300 == 299 else 0.1,
    "rising": lambda rng, step: step / 100 + rng.gauss(0, 0.1),
    "overflowing": lambda _, step: math.inf if step % 100 > 90 else 1.0,
}


@pytest.mark.parametrize("every", [1, 50])
@pytest.mark.parametrize("name", ORDINARY)
def test_ordinary_loss_has_no_spike(name: str, every: int) -> None:
    rng = random.Random(0)
    assert not after((ORDINARY[name](rng, step) for step in range(2000)), every=every).spikes


def test_warmup_has_no_spike() -> None:
    assert not after([1.0] * 20 + [50.0] * 10 + STEADY).spikes


@pytest.mark.parametrize("offset", [0, -10])
def test_five_outliers_are_a_spike(offset: float) -> None:
    history = after(value + offset for value in [*STEADY, 4, 4, 4, 4])
    assert not history.spikes
    (spike,) = after([4 + offset], history).spikes
    assert (spike.step, spike.good_step) == (201, 199)


def test_beginning_of_a_rise_is_not_a_normal_loss() -> None:
    assert after([*STEADY, 2.2, 2.3, *[4] * 5]).spikes[0].good_step == 199


def test_two_extreme_values_of_a_sparse_log_are_a_spike() -> None:
    assert after([3, 2.5, 2.3, 2.2, 2.2, 90, 70], every=500).spikes[0].good_step == 2000


def test_divergence_is_one_spike_and_can_be_saved() -> None:
    history = after([*STEADY, *(10.0**power for power in range(1, 309))])
    assert len(history.spikes) == 1
    assert msgspec.json.decode(msgspec.json.encode(history), type=LossHistory) == history


def test_further_training_neither_spikes_nor_recovers() -> None:
    history = after([*STEADY, 90, 90])
    for level in (0.1, 1000):
        further = LossHistory(first_step=202, spikes=history.spikes)
        assert after([level] * 200, further).spikes == history.spikes


def test_history_is_bounded_and_keeps_the_spike_with_lasting_damage() -> None:
    history = after([*STEADY, 90, 90] * 5 + [*[5.0] * 200, 900, 900] * 10)
    assert (len(history.spikes), len(history.window)) == (MAX_SPIKES, WINDOW)
    assert [spike.has_recovered for spike in history.spikes] == [False, True, False]
    assert history.spikes[0].step == 5 * 202 - 1
