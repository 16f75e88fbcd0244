"""Validates and combines the losses and metrics that a script reports for a micro-batch."""

from __future__ import annotations

import math
import numbers
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import msgspec
import torch

from reknit._compat import torch_internals
from reknit._utils.errors import UsageError
from reknit.worker.process.accelerator import Downloads
from reknit.worker.ring.collective.means import Sums

_Scalar = float | torch.Tensor
_SUM_REDUCTION = 2
"""The value that autograd saves for a loss with ``reduction="sum"``."""
_MAX_INSPECTED_NODES = 8
"""Limits the search for such a loss to a sum of a few terms, so that the check remains cheap."""
_NUMBER_HINT = "pass a float, or a tensor with one element"


class _WeightedLoss(NamedTuple):
    loss: _Scalar
    weight: float


class SlotReport(msgspec.Struct, frozen=True):
    """The loss and the metrics of one micro-batch."""

    loss: float | None  # The mean loss, or None if the script reported none.
    weight: float  # The number of items that the loss is a mean over. 0 excludes the micro-batch.
    metrics: Sums  # The sum and the weight, by name.


class SlotRecorder:
    """Records the losses and metrics that the script reports for a micro-batch of ``size`` samples.

    Values on an accelerator are downloaded in the background, so that the script does not wait for
    the device.

    The gradients are kept relative to the first weight, so that a single loss needs no scaling. For
    two losses with the weights 10 and 30, `add_loss` returns the factors 1 and 3, so ``.grad`` is
    ``g1 + 3 * g2``. Multiplied by the `scale` of 10, that is the sum over a `weight` of 40 items.

    Unweighted losses, such as a regularization term, are added to the micro-batch's loss and share
    its `weight`. They can be combined with at most one loss of a positive weight.
    """

    def __init__(self, size: int, downloads: Downloads) -> None:
        self._size = size
        self._downloads = downloads
        # Losses without a weight, which are summed.
        self._unweighted_losses: list[_Scalar] = []
        # Losses with a weight, which are averaged.
        self._weighted_losses: list[_WeightedLoss] = []
        # By name: a sum and its count, or a mean and None.
        self._metrics: dict[str, tuple[_Scalar, _Scalar | None]] = {}
        # Whether the script has passed a loss with `weight=0`.
        self._has_zero_weight = False
        # A backward pass raised, so nothing from this micro-batch may be used.
        self.backward_failed = False
        self.skipped = False
        # The exception that has prevented a gradient.
        self.error: str | None = None

    def fail(self, error: str) -> None:
        """Record that a backward pass has raised, which excludes the whole micro-batch."""
        self.backward_failed = True
        self.error = error

    def skip(self, error: str | None = None) -> None:
        """Discard the losses, and ignore further ones. ``error`` is the cause, if there is one.

        `weight` remains the number of samples, because the metrics still count.
        """
        if error is not None:
            self.error = error
        self.skipped = True
        self._has_zero_weight = False
        self._unweighted_losses.clear()
        self._weighted_losses.clear()

    @property
    def has_weight(self) -> bool:
        """Whether any loss had an explicit ``weight``, including 0. `skip` resets this."""
        return bool(self._weighted_losses) or self._has_zero_weight

    @property
    def has_loss(self) -> bool:
        """Whether an unweighted or positively weighted loss is recorded. `skip` resets this."""
        return bool(self._weighted_losses or self._unweighted_losses)

    def add_loss(self, loss: torch.Tensor, weight: Any) -> float:
        """Record a loss, and return the factor by which to multiply it before the backward pass.

        A factor of 0 means that the micro-batch is skipped, or that the loss is a mean over no
        items. Such a loss is usually NaN and must not be backpropagated.
        """
        if self.skipped:
            return 0.0
        if loss.numel() != 1:
            raise UsageError(
                f"the loss must be a scalar, got a tensor of shape {tuple(loss.shape)}",
                hint="pass the mean over the micro-batch: step.backward(loss.mean())",
            )

        if weight is None:
            if not self._size:
                return 0.0
            self._unweighted_losses.append(self._downloads.start(loss.detach()))
            self._reject_mixed_calls()
            return 1.0

        items = to_float("weight", weight, kind="argument")
        if not math.isfinite(items) or items < 0:
            raise UsageError(
                f"invalid loss weight {items:g}",
                hint=(
                    "pass the number of items over which the loss is averaged, which must be at "
                    "least 0"
                ),
            )
        if not items:
            self._has_zero_weight = True
            return 0.0
        self._weighted_losses.append(_WeightedLoss(self._downloads.start(loss.detach()), items))
        self._reject_mixed_calls()
        return items / self._weighted_losses[0].weight

    def log(self, name: str, value: Any) -> None:
        """Record a metric, which is either a mean or a ``(sum, count)`` pair."""
        if name in self._metrics:
            raise UsageError(
                f"the metric {name!r} was logged twice in one micro-batch",
                hint="log each metric only once per micro-batch, as its mean over that micro-batch",
            )
        if isinstance(value, tuple):
            if len(value) != 2:
                raise UsageError(
                    f"the metric {name!r} is a tuple of {len(value)} values",
                    hint="pass either a single number or a (sum, count) pair",
                )
            total, count = value
            self._metrics[name] = self._read(name, total), self._read(name, count)
        else:
            self._metrics[name] = self._read(name, value), None

    def _read(self, name: str, value: Any) -> _Scalar:
        if _is_real_scalar_tensor(value) and not value.is_cpu:
            return self._downloads.start(value.detach())
        return to_float(name, value)

    @property
    def weight(self) -> float:
        """The number of items that the loss is a mean over. 0 excludes the micro-batch."""
        if self.backward_failed:
            return 0.0
        if self.skipped:
            return float(self._size)  # The metrics still count.
        if self._weighted_losses:
            return _ordered_sum(part.weight for part in self._weighted_losses)
        if self._has_zero_weight:
            return 0.0
        return float(self._size)

    @property
    def scale(self) -> float:
        """The factor for the gradient: the first loss's weight, to which later ones are scaled."""
        if self._weighted_losses and not self.backward_failed:
            return self._weighted_losses[0].weight
        return self.weight

    def report(self) -> SlotReport:
        """Return the loss and the metrics, combined over all calls that reported them.

        The caller must have waited for the downloads.
        """
        if self.backward_failed:
            return SlotReport(loss=None, weight=0.0, metrics={})

        weight = self.weight
        metrics = {}
        for name, (value, count) in self._metrics.items():
            if count is not None:
                metrics[name] = float(value), float(count)
            elif weight:  # A mean over no items is NaN, and is excluded.
                metrics[name] = float(value) * weight, weight
        return SlotReport(self._mean_loss(), weight, metrics)

    def _mean_loss(self) -> float | None:
        """Return the weighted mean of the parts plus the unweighted terms, or None for no loss."""
        if not self.weight or not self.has_loss:
            return None

        terms = [float(term) for term in self._unweighted_losses]
        if len(self._weighted_losses) == 1:
            # Multiplying and dividing by the weight could round the loss.
            terms.insert(0, float(self._weighted_losses[0].loss))
        elif self._weighted_losses:
            total = _ordered_sum(float(part.loss) * part.weight for part in self._weighted_losses)
            terms.insert(0, total / self.weight)
        return _ordered_sum(terms)

    def _reject_mixed_calls(self) -> None:
        """Reject an unweighted loss next to several weighted ones, as its weight is ambiguous."""
        if self._unweighted_losses and len(self._weighted_losses) > 1:
            raise UsageError(
                "step.backward was called both with and without a weight in one micro-batch",
                hint=(
                    "if the calls cover separate parts of the micro-batch, pass weight= in every "
                    "call; if they are terms of one loss, add the terms and call step.backward "
                    "once"
                ),
            )


def is_sum_reduction(loss: torch.Tensor) -> bool:
    """Return whether the loss or one of its terms was computed with ``reduction="sum"``."""
    pending = [loss.grad_fn]
    for _ in range(_MAX_INSPECTED_NODES):
        node = pending.pop() if pending else None
        if node is None:
            return False
        if torch_internals.loss_reduction(node) == _SUM_REDUCTION:
            return True
        if type(node).__name__ in {"AddBackward0", "SubBackward0"}:
            # A constant operand has no node.
            pending += [operand for operand, _ in node.next_functions if operand is not None]
    return False


def _is_real_scalar_tensor(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.numel() == 1 and not value.is_complex()


def _ordered_sum(values: Iterable[float]) -> float:
    """Add the values from left to right.

    The rounding of the built-in ``sum`` depends on the Python version.
    """
    total = 0.0
    for value in values:
        total += value
    return total


def to_float(name: str, value: Any, kind: str = "metric") -> float:
    """Convert a number or a one-element tensor to a float without rounding.

    ``name`` and ``kind`` are for errors.
    """
    if _is_real_scalar_tensor(value):
        return float(value.detach().item())
    if isinstance(value, numbers.Real):  # This includes bool and NumPy's scalars.
        return float(value)

    hint = _NUMBER_HINT
    if kind == "metric":
        hint += ": the mean over the micro-batch, or (sum, count)"
    raise UsageError(f"the {kind} {name!r} is {_describe(value)}, not a number", hint=hint)


def _describe(value: Any) -> str:
    if not isinstance(value, torch.Tensor):
        return f"a {type(value).__name__}"
    if value.is_complex():
        return f"a complex tensor of shape {tuple(value.shape)}"
    return f"a tensor of shape {tuple(value.shape)}"


def to_sums(measured: Any, samples: int) -> Sums:
    """Convert the metrics that a ``measure`` function returned to sums and weights."""
    if not isinstance(measured, Mapping):
        raise UsageError(
            f"the evaluation function returned a {type(measured).__name__}, expected a dict",
            hint='return the means over the micro-batch: {"accuracy": 0.5}',
        )

    sums = {}
    for name, value in measured.items():
        if not isinstance(name, str):
            raise UsageError(
                f"the evaluation function returned the key {name!r}, which is not a string"
            )
        if isinstance(value, tuple):
            if len(value) != 2:
                raise UsageError(
                    f"the metric {name!r} is a tuple of {len(value)} values",
                    hint="return either a single number or a (sum, count) pair",
                )
            total, count = value
            sums[name] = (to_float(name, total), to_float(name, count))
        else:
            sums[name] = (to_float(name, value) * samples, float(samples))
    return sums
