"""How many rounds of slots the optimizer's next step takes: by a schedule, or by the noise of the gradients. Pure.

The noise scale (McCandlish and others, «An Empirical Model of Large-Batch Training», 2018) is the batch at which the
gradient's chance part is as large as the gradient. A step of fewer micro-batches follows chance, one of many more
wastes samples. Two norms tell it: that of single micro-batches' gradients, and that of their mean.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from reknit.runtime.errors import UsageError

SMOOTH = 0.05
"""Part of the newest step in what the gradients tell: that of a single step is hardly more than chance."""
PATIENCE = 20
"""Steps between two changes."""


@dataclasses.dataclass(frozen=True, slots=True)
class GradientNoise:
    """Steps take as many rounds as their gradients' noise asks for: 1, 2, 4, … up to `largest`.

    Raises:
        UsageError: `largest` is no power of two above one.
    """

    largest: int

    def __post_init__(self) -> None:
        if self.largest < 2 or self.largest & (self.largest - 1):
            raise UsageError(f"largest is {self.largest}, and steps take 1, 2, 4, … rounds", hint="say 2, 4, 8, …")


@dataclasses.dataclass(frozen=True, slots=True)
class Noise:
    """What the gradients have told so far."""

    rounds: int = 1  # of a step, from here on
    # variance of a micro-batch's gradient (summed over its elements), and square of the true gradient: unbiased
    # estimates, smoothed alike, so that their ratio needs no correction for its beginning.
    spread: float = 0.0
    signal: float = 0.0
    steps: int = 0  # since `rounds` has changed

    @property
    def scale(self) -> float:
        """The noise scale in micro-batches; infinite while chance is all that is to be seen."""
        if self.spread <= 0:
            return 0.0
        return self.spread / self.signal if self.signal > 0 else math.inf


def schedule(said: Any) -> dict[int, int]:
    """What `accumulate` says, as first round -> rounds a step from there on; a UsageError if it is no such thing.

    Empty if the optimizer steps after each round.
    """
    if not isinstance(said, int | Mapping):
        raise UsageError(f"accumulate is {said!r}", hint="write 4, {0: 1, 1000: 4}, or reknit.GradientNoise(largest=8)")
    found = {0: said} if isinstance(said, int) else dict(said)
    for first, rounds in found.items():
        if isinstance(first, bool) or not isinstance(first, int) or first < 0:
            raise UsageError(f"accumulate has the step {first!r}", hint="write {0: 1, 1000: 4}: from step 1000 on 4")
        if isinstance(rounds, bool) or not isinstance(rounds, int) or rounds < 1:
            raise UsageError(f"accumulate is {rounds!r} from step {first} on, must be a whole number, at least 1")
    return dict(sorted(found.items())) if found != {0: 1} else {}


def rounds_at(said: Mapping[int, int], first: int) -> int:
    """Rounds of the step that begins with this one."""
    return next((rounds for start, rounds in sorted(said.items(), reverse=True) if start <= first), 1)


def observe(noise: Noise, *, each: float, mean: float, count: float, slots: int, largest: int) -> Noise:
    """Take in a step, and say how many rounds the next one takes.

    It grows when the noise scale has reached the next size, and shrinks when it is below half of the present one: where
    the scale stays, so does the size.

    Args:
        each: mean of the squared norms of its micro-batches' gradients.
        mean: squared norm of their mean.
        count: how many there were.
        slots: micro-batches of a round.
        largest: rounds of a step at most.
    """
    if count < 2 or not (math.isfinite(each) and math.isfinite(mean)):
        return noise  # with one there is nothing to compare; a step that is not finite tells nothing
    spread = (each - mean) * count / (count - 1)
    now = dataclasses.replace(
        noise,
        spread=noise.spread + SMOOTH * (spread - noise.spread),
        signal=noise.signal + SMOOTH * (mean - spread / count - noise.signal),
        steps=noise.steps + 1,
    )
    rounds, wanted = noise.rounds, now.scale / slots
    if now.steps < PATIENCE:
        return now
    if wanted >= 2 * rounds <= largest:
        return dataclasses.replace(now, rounds=2 * rounds, steps=0)
    if wanted < rounds / 2 and rounds > 1:
        return dataclasses.replace(now, rounds=rounds // 2, steps=0)
    return now
