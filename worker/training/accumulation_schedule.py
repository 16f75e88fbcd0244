"""Pure functions that choose the number of rounds per optimizer step, from a schedule or from the gradient noise.

The gradient noise scale (McCandlish et al., "An Empirical Model of Large-Batch Training", 2018) is the batch size at
which the noise in a gradient is as large as the true gradient. Smaller batches mostly follow noise, and much larger
ones waste samples. It is estimated from the norms of the micro-batches' gradients and the norm of their mean.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from reknit.runtime.errors import UsageError

SMOOTHING = 0.05
"""The weight of the latest step in the moving averages. The estimate from a single step is very noisy."""
MIN_STEPS_BETWEEN_CHANGES = 20


@dataclasses.dataclass(frozen=True, slots=True)
class GradientNoise:
    """Adapts the number of rounds per step to the gradient noise scale, in powers of two.

    Args:
        largest: The maximum number of rounds per step. It must be a power of two and at least 2.

    Raises:
        UsageError: If ``largest`` is invalid.

    Example::

        for step in ring.steps(dataset, micro_batch=32, accumulate=reknit.GradientNoise(largest=8), lr_rule="sqrt"):
            ...
    """

    largest: int

    def __post_init__(self) -> None:
        if self.largest < 2 or self.largest & (self.largest - 1):
            raise UsageError(f"largest is {self.largest}, and steps take 1, 2, 4, … rounds", hint="say 2, 4, 8, …")


@dataclasses.dataclass(frozen=True, slots=True)
class NoiseEstimate:
    """The running estimate of the gradient noise."""

    rounds: int = 1  # The number of rounds in the following steps.
    # Unbiased estimates of the total variance of a micro-batch's gradient and of the squared norm of the true gradient.
    # Both are smoothed in the same way, so their ratio needs no bias correction.
    variance: float = 0.0
    signal: float = 0.0
    steps: int = 0  # The number of steps since `rounds` changed.

    @property
    def scale(self) -> float:
        """The noise scale in micro-batches. It is infinite while no signal is measurable."""
        if self.variance <= 0:
            return 0.0
        return self.variance / self.signal if self.signal > 0 else math.inf


def parse_schedule(accumulate: Any) -> dict[int, int]:
    """Return the ``accumulate`` argument as a map from a round's index to the rounds per step from there on.

    The map is empty if the optimizer steps after every round.

    Raises:
        UsageError: If the argument is invalid.
    """
    if not isinstance(accumulate, int | Mapping):
        raise UsageError(
            f"accumulate is {accumulate!r}", hint="write 4, {0: 1, 1000: 4}, or reknit.GradientNoise(largest=8)"
        )
    schedule = {0: accumulate} if isinstance(accumulate, int) else dict(accumulate)
    for first, rounds in schedule.items():
        if isinstance(first, bool) or not isinstance(first, int) or first < 0:
            raise UsageError(f"accumulate has the step {first!r}", hint="write {0: 1, 1000: 4}: from step 1000 on 4")
        if isinstance(rounds, bool) or not isinstance(rounds, int) or rounds < 1:
            raise UsageError(f"accumulate is {rounds!r} from step {first} on, must be a whole number, at least 1")
    return dict(sorted(schedule.items())) if schedule != {0: 1} else {}


def rounds_at(schedule: Mapping[int, int], first: int) -> int:
    """Return the number of rounds of the step that starts with the round ``first``."""
    return next((rounds for start, rounds in sorted(schedule.items(), reverse=True) if start <= first), 1)


def observe(noise: NoiseEstimate, *, each: float, mean: float, count: float, slots: int, largest: int) -> NoiseEstimate:
    """Update the estimate with a completed step, and choose the number of rounds of the next step.

    The number doubles when the noise scale reaches the doubled size, and halves when the scale falls below half of the
    current size. A constant noise scale therefore gives a constant size.

    Args:
        noise: The previous estimate.
        each: The mean of the squared norms of the micro-batches' gradients.
        mean: The squared norm of the mean gradient.
        count: The number of micro-batches.
        slots: The number of micro-batches per round.
        largest: The maximum number of rounds per step.
    """
    if count < 2 or not (math.isfinite(each) and math.isfinite(mean)):
        return noise  # The variance is undefined.
    variance = (each - mean) * count / (count - 1)
    updated = dataclasses.replace(
        noise,
        variance=noise.variance + SMOOTHING * (variance - noise.variance),
        signal=noise.signal + SMOOTHING * (mean - variance / count - noise.signal),
        steps=noise.steps + 1,
    )
    rounds, wanted = noise.rounds, updated.scale / slots
    if updated.steps < MIN_STEPS_BETWEEN_CHANGES:
        return updated
    if wanted >= 2 * rounds <= largest:
        return dataclasses.replace(updated, rounds=2 * rounds, steps=0)
    if wanted < rounds / 2 and rounds > 1:
        return dataclasses.replace(updated, rounds=rounds // 2, steps=0)
    return updated
