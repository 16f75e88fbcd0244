"""The gradient of a step that takes several rounds of slots: each round's sum added to those before, divided once."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from reknit.runtime.errors import UnsupportedInRingMode

_PART = 1 << 16
"""Elements that are widened to fp64 at a time: they stay in the cache (26 ms for 25 M; in larger parts 46 ms)."""


class GradientSum:
    """What the rounds of a step have come to so far; goes along with the state.

    Attributes:
        whole: the round that is added is the last of its step.
        square: squared norm of the step's gradient so far, where it `measures` that.
    """

    def __init__(self, *, measures: bool = False) -> None:
        self.whole = True
        self.square = 0.0
        self._measures = measures
        self.clear()

    def clear(self) -> None:
        """The step is over."""
        self._names: list[str] = []
        self._values: list[torch.Tensor] = []
        self._counts: list[float] = []
        self._said: list[float] = []

    def add(
        self, names: list[str], values: list[torch.Tensor], counts: list[float], said: list[float]
    ) -> tuple[list[torch.Tensor], list[float], list[float]]:
        """Add a round, and return the sums with it; of a step with a single one that is what was given.

        Args:
            names: of the parameters.
            values: their gradients, flat, one tensor a type.
            counts: for each parameter, in how many slots it had a gradient.
            said: what took part, the losses and what they count for.

        Raises:
            UsageError: other parameters are trained than in the rounds before.
        """
        if not self._said:
            if self.whole:
                return values, counts, said
            self._names, self._values = names, [value.clone() for value in values]
            self._counts, self._said = counts, said
        elif names != self._names:
            raise UnsupportedInRingMode(
                f"the rounds of a step train different things: {', '.join(sorted({*names} ^ {*self._names}))[:200]}",
                hint="freeze and unfreeze after the loop over the micro-batches, not inside it",
            )
        else:
            for total, value in zip(self._values, values, strict=True):
                total.add_(value)
            self._counts = [a + b for a, b in zip(self._counts, counts, strict=True)]
            self._said = [a + b for a, b in zip(self._said, said, strict=True)]
        return self._values, self._counts, self._said

    def measure(self, means: Iterable[torch.Tensor]) -> None:
        """The step's gradient as it is with this round."""
        if self._measures and self.whole:
            self.square = squared_norm(means)

    def export(self) -> list[Any]:
        """As it travels with the state."""
        return [self._names, self._values, self._counts, self._said]

    def take(self, exported: Sequence[Any]) -> None:
        """Undo `export`."""
        self._names, self._values, self._counts, self._said = exported


def squared_norm(tensors: Iterable[torch.Tensor]) -> float:
    """Sum of the squares of all elements, in fp64 and one order: the same bits wherever the tensors lie."""
    total = 0.0
    for tensor in tensors:
        for part in tensor.reshape(-1).split(_PART):
            wide = part.double()
            total += float((wide * wide).sum())
    return total
