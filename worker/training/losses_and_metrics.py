"""What a script says of the micro-batch that it works on: its losses, what they are means over, its metrics. Pure.

The step's gradient is `Σ nᵢ ∇lᵢ / Σ nᵢ`: each loss counts by the number of things that it is a mean over. Without a
word of the script these are the samples in the micro-batch.
"""

from __future__ import annotations

import math
from typing import Any

import msgspec
import torch

from reknit.runtime import _torch_compat
from reknit.runtime.errors import UsageError
from reknit.worker.collective.means import Sums

from .evaluation.metric import number

_SUM = 2
"""`_saved_reduction` of a loss with reduction="sum"."""


class Said(msgspec.Struct, frozen=True):
    """What a micro-batch has come to."""

    loss: float | None  # mean over the things that it counts for; None if the script did not say
    weight: float  # things that it counts for; 0: it has not taken part
    scale: float  # what its collected gradient is multiplied with: that of the first loss, the others were scaled to it
    metrics: Sums  # name -> (sum, weight)


class MicroBatch:
    """Takes in what the script says, in its order. `size`: samples in the batch that the script was given."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._terms: list[torch.Tensor] = []
        self._parts: list[tuple[torch.Tensor, float]] = []
        self._metrics: dict[str, tuple[float, float | None]] = {}
        self._empty = False
        self.broken = False  # a backward has failed in its middle: nothing of the micro-batch may be used

    @property
    def weighted(self) -> bool:
        """The script has said what a loss is a mean over."""
        return bool(self._parts) or self._empty

    @property
    def counted(self) -> bool:
        """The script has given a loss that counts."""
        return bool(self._parts or self._terms)

    def share(self, loss: torch.Tensor, weight: Any) -> float:
        """Take in a loss, and what the script has said that it is a mean over (None: nothing).

        Returns what the loss is to be multiplied with before it is backpropagated; 0: it is a mean over nothing, and
        must not be (it is NaN as a rule).
        """
        if loss.numel() != 1:
            raise UsageError(
                f"the loss is a tensor of shape {tuple(loss.shape)}, not one number",
                hint="give the mean over the micro-batch: step.backward(loss.mean())",
            )
        if weight is None:
            if not self._size:
                return 0.0
            self._terms.append(loss.detach())
            self._check()
            return 1.0
        things = number("weight", weight, "argument")
        if not (math.isfinite(things) and things >= 0):
            raise UsageError(
                f"the weight of a loss is {things:g}", hint="give how many things the loss is a mean over: 0 or more"
            )
        if not things:
            self._empty = True
            return 0.0
        self._parts.append((loss.detach(), things))
        self._check()
        return things / self._parts[0][1]

    def log(self, name: str, value: Any) -> None:
        """Take in a metric: a mean, or (sum, count)."""
        if name in self._metrics:
            raise UsageError(
                f"the metric {name!r} was logged twice in one micro-batch",
                hint="log the mean over the micro-batch, once",
            )
        if isinstance(value, tuple):
            if len(value) != 2:
                raise UsageError(f"the metric {name!r} is a tuple of {len(value)}", hint="give (sum, count)")
            self._metrics[name] = number(name, value[0]), number(name, value[1])
        else:
            self._metrics[name] = number(name, value), None

    def said(self) -> Said:
        """What all of it comes to."""
        if self.broken:
            return Said(None, 0.0, 0.0, {})
        if self._parts:
            weight, scale = _add(n for _, n in self._parts), self._parts[0][1]
            loss = _add(float(part) * n for part, n in self._parts) / weight if len(self._parts) > 1 else None
            loss = float(self._parts[0][0]) if loss is None else loss
            loss = _add((loss, *(float(term) for term in self._terms)))
        else:
            weight = scale = 0.0 if self._empty else float(self._size)
            loss = _add(float(term) for term in self._terms) if self._terms else None
        metrics = {}
        for name, (value, count) in self._metrics.items():
            if count is not None:
                metrics[name] = value, count
            elif weight:  # a mean over nothing is NaN, and counts nowhere
                metrics[name] = value * weight, weight
        return Said(loss if weight else None, weight, scale, metrics)

    def _check(self) -> None:
        if self._terms and len(self._parts) > 1:
            raise UsageError(
                "of the losses of one micro-batch some have a weight and some have none",
                hint="give each part of the micro-batch its weight; of the terms of one loss only one needs it",
            )


def is_a_sum(loss: torch.Tensor) -> bool:
    """True if a loss is made by one of torch's with `reduction="sum"`, or has such a term."""
    todo = [loss.grad_fn]
    for _ in range(8):
        node = todo.pop() if todo else None
        if node is None:
            return False
        if _torch_compat.loss_reduction(node) == _SUM:
            return True
        if type(node).__name__ in {"AddBackward0", "SubBackward0"}:
            todo += [before for before, _ in node.next_functions]
    return False


def _add(values: Any) -> float:
    """One after another; Python's own sum depends on its version."""
    total = 0.0
    for value in values:
        total += value
    return total
