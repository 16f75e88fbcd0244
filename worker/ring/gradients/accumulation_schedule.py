"""Chooses the number of gradient accumulation rounds, from a schedule or the gradient noise.

The gradient noise scale (McCandlish et al., "An Empirical Model of Large-Batch Training", 2018) is
the batch size at which the noise in a gradient is as large as the true gradient. With smaller
batches, noise dominates the gradient. Much larger batches give diminishing returns. The scale is
estimated from the norms of the per-micro-batch gradients and the norm of their mean.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from reknit._utils.errors import UsageError

SMOOTHING = 0.05
"""The weight of the latest step in the moving averages.

The estimate from a single step is very noisy.
"""
MIN_STEPS_BETWEEN_CHANGES = 20  # The moving averages cover about 1 / SMOOTHING steps.


@dataclasses.dataclass(frozen=True, slots=True)
class GradientNoise:
    """Adapts the accumulation rounds per step to the gradient noise scale, in powers of two.

    Args:
        largest: The maximum number of rounds per step. It must be a power of two and at least 2.

    Raises:
        UsageError: If ``largest`` is invalid.

    Example::

        for step in ring.steps(
            dataset, micro_batch=32, accumulate=reknit.GradientNoise(largest=8), lr_rule="sqrt"
        ):
            ...
    """

    largest: int

    def __post_init__(self) -> None:
        is_power_of_two = self.largest & (self.largest - 1) == 0
        if self.largest < 2 or not is_power_of_two:
            raise UsageError(
                f"largest must be a power of two of at least 2, got {self.largest}",
                hint="use 2, 4, 8, …",
            )


@dataclasses.dataclass(frozen=True, slots=True)
class NoiseEstimate:
    """The running estimate of the gradient noise."""

    rounds: int = 1  # The number of rounds in the following steps.
    # Unbiased estimates of the total variance of a micro-batch's gradient and of the squared norm
    # of the true gradient. Both are smoothed in the same way, so their ratio needs no bias
    # correction.
    variance: float = 0.0
    signal: float = 0.0
    steps: int = 0  # The number of steps since `rounds` changed.

    @property
    def scale(self) -> float:
        """The gradient noise scale, in micro-batches.

        It is infinite if the estimated true gradient norm is zero.
        """
        if self.variance <= 0:
            return 0.0
        if self.signal > 0:
            return self.variance / self.signal
        return math.inf


def parse_schedule(accumulate: Any) -> dict[int, int]:
    """Convert the ``accumulate`` argument to a map from a starting round to the rounds per step.

    The map is empty if the optimizer steps after every round.

    Raises:
        UsageError: If the argument is invalid.
    """
    if not isinstance(accumulate, int | Mapping):
        raise UsageError(
            f"invalid value for accumulate: {accumulate!r}",
            hint="pass a number such as 4, a schedule such as {0: 1, 1000: 4}, or "
            "reknit.GradientNoise(largest=8)",
        )

    schedule = {0: accumulate} if isinstance(accumulate, int) else dict(accumulate)
    for first, rounds in schedule.items():
        if not _is_integer(first) or first < 0:
            raise UsageError(
                f"invalid step {first!r} in the accumulate schedule",
                hint="use non-negative integers as keys; for example, {0: 1, 1000: 4} accumulates "
                "4 rounds from step 1000 on",
            )
        if not _is_integer(rounds) or rounds < 1:
            raise UsageError(
                f"accumulate must be an integer of at least 1, got {rounds!r} for step {first}"
            )

    if schedule == {0: 1}:
        return {}
    return dict(sorted(schedule.items()))


def _is_integer(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def rounds_at(schedule: Mapping[int, int], first: int) -> int:
    """Return the number of rounds of the optimizer step that starts at round ``first``."""
    for start in sorted(schedule, reverse=True):
        if start <= first:
            return schedule[start]
    return 1


def observe(
    noise: NoiseEstimate,
    *,
    mean_squared_norm: float,
    squared_norm_of_mean: float,
    count: float,
    slots: int,
    largest: int,
) -> NoiseEstimate:
    """Update the gradient noise estimate after a step, and choose the next number of rounds.

    The number doubles when the noise scale reaches the doubled size, and halves when the scale
    falls below half of the current size. A constant noise scale therefore gives a constant size.

    Args:
        noise: The previous estimate.
        mean_squared_norm: The mean of the squared norms of the micro-batches' gradients.
        squared_norm_of_mean: The squared norm of the mean gradient.
        count: The number of micro-batches.
        slots: The number of micro-batches per round.
        largest: The maximum number of rounds per step.
    """
    if count < 2 or not math.isfinite(mean_squared_norm) or not math.isfinite(squared_norm_of_mean):
        return noise  # The variance is undefined.

    # These are the estimators of the paper's appendix A.1, for batches of 1 and `count`
    # micro-batches.
    variance = (mean_squared_norm - squared_norm_of_mean) * count / (count - 1)
    signal = squared_norm_of_mean - variance / count
    updated = dataclasses.replace(
        noise,
        variance=noise.variance + SMOOTHING * (variance - noise.variance),
        signal=noise.signal + SMOOTHING * (signal - noise.signal),
        steps=noise.steps + 1,
    )
    if updated.steps < MIN_STEPS_BETWEEN_CHANGES:
        return updated

    rounds = noise.rounds
    wanted = updated.scale / slots
    if wanted >= 2 * rounds and 2 * rounds <= largest:
        return dataclasses.replace(updated, rounds=2 * rounds, steps=0)
    if wanted < rounds / 2 and rounds > 1:
        return dataclasses.replace(updated, rounds=rounds // 2, steps=0)
    return updated
