"""Gradient accumulation: an optimizer step consists of several *rounds* of one all-reduce each.

The ring protocol treats each round as an ordinary step, so accumulation does not affect the
micro-batch assignment, the sample order or the sample ledger. The optimizer runs only after the
last round. The gradients accumulated in earlier rounds are therefore part of the training state,
and are saved and transferred like optimizer state.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
import torch

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.events.common import encode_adaptive_accumulation
from reknit.worker.ring.collective.step_agreement import StepDecision

from . import accumulation_schedule
from .accumulation_schedule import GradientNoise, NoiseEstimate
from .lr_scaling import LearningRateScaler, LrRule

SQUARED_NORM = "squared_gradient_of_a_slot"
"""The name of the metric that holds the squared gradient norm of a micro-batch.

The sample ledger stores it.
"""
_NORM_CHUNK = 1 << 16
"""The number of elements that are converted to fp64 at a time.

Larger chunks miss the cache and are slower.
"""


@dataclasses.dataclass(slots=True)
class GradientTotals:
    """The sums over the rounds so far."""

    names: list[str]  # The names of the trained parameters.
    values: list[torch.Tensor]  # Their flat gradients, as one tensor per dtype.
    counts: list[float]  # For each parameter, the number of slots in which it had a gradient.
    # Three sums over the slots: their weight, their weighted loss, and the weight of those that
    # reported a loss.
    loss_stats: list[float]


def _encode_totals(totals: GradientTotals | None) -> list[Any]:
    """Return the checkpoint format: one list per field, all of which are empty for None."""
    if totals is None:
        return [[], [], [], []]
    return [totals.names, totals.values, totals.counts, totals.loss_stats]


def _decode_totals(fields: Sequence[Any]) -> GradientTotals | None:
    """Invert `_encode_totals`. This is unambiguous, because every round has loss statistics."""
    if not any(fields):
        return None
    names, values, counts, loss_stats = fields
    return GradientTotals(names, values, counts, loss_stats)


class GradientSum:
    """Accumulates the all-reduced gradients over the rounds of one optimizer step.

    Each round calls `start_round`, `add` and `record_norm`, in this order.

    Attributes:
        totals: The sums of the current step, or None if no round has been accumulated.
        squared_norm: The squared norm of the last complete step's gradient, if ``measures_norm`` is
            set.
    """

    def __init__(self, *, measures_norm: bool = False) -> None:
        self._is_last_round = True
        self.squared_norm = 0.0
        self._measures_norm = measures_norm
        self.totals: GradientTotals | None = None

    def clear(self) -> None:
        """Reset the accumulated gradients for the next optimizer step."""
        self.totals = None

    def start_round(self, *, is_last: bool) -> None:
        """Declare whether the next round completes its optimizer step."""
        self._is_last_round = is_last

    def add(
        self,
        names: list[str],
        values: list[torch.Tensor],
        counts: list[float],
        loss_stats: list[float],
    ) -> tuple[list[torch.Tensor], list[float], list[float]]:
        """Add the gradients of one accumulation round, and return the totals.

        The arguments are the fields of `GradientTotals`. A single round is not copied.

        Raises:
            UnsupportedInRingMode: If this round trains other parameters than the earlier rounds.
        """
        totals = self.totals
        if totals is None:
            if self._is_last_round:
                return values, counts, loss_stats
            totals = GradientTotals(names, [value.clone() for value in values], counts, loss_stats)
            self.totals = totals
        elif names != totals.names:
            differing = ", ".join(sorted(set(names) ^ set(totals.names)))
            raise UnsupportedInRingMode(
                f"the accumulation rounds of a step train different parameters: {differing[:200]}",
                hint=(
                    "freeze and unfreeze parameters after the loop over the micro-batches, not "
                    "inside it"
                ),
            )
        else:
            # Sums that were loaded from a checkpoint or from a peer are in host memory.
            totals.values = [
                total.to(new.device).add_(new)
                for total, new in zip(totals.values, values, strict=True)
            ]
            totals.counts = [a + b for a, b in zip(totals.counts, counts, strict=True)]
            totals.loss_stats = [a + b for a, b in zip(totals.loss_stats, loss_stats, strict=True)]
        return totals.values, totals.counts, totals.loss_stats

    def record_norm(self, means: Iterable[torch.Tensor]) -> None:
        """Record the squared norm of a complete step's mean gradient, if it is being measured."""
        if self._measures_norm and self._is_last_round:
            self.squared_norm = squared_norm(means)


def squared_norm(tensors: Iterable[torch.Tensor]) -> float:
    """Return the sum of the squares of all elements, computed in fp64 and in a fixed order."""
    total = torch.zeros((), dtype=torch.float64, device="cpu")
    for tensor in tensors:
        for part in tensor.reshape(-1).split(_NORM_CHUNK):
            wide = part.double()
            total = (wide * wide).sum().add(total.to(wide.device))
    return float(total)


class AccumulatedStep(msgspec.Struct, frozen=True):
    """The totals of an optimizer step over all of its accumulation rounds."""

    rounds: int
    samples: int
    metrics: dict[str, float]  # The mean of each metric over the micro-batches that logged it.
    # A pair (slot, sample IDs) for each micro-batch whose gradient or loss is not finite.
    nonfinite: tuple[tuple[int, tuple[int, ...]], ...]
    noise_samples: float  # The gradient noise scale in samples, or 0 if it is not measured.


class Accumulation:
    """Counts the rounds of each optimizer step, and sums their results.

    In each round, the step loop has the replica add its result to `gradients`, and then calls
    `add`. After the last round, `end` reads the norm from `gradients` and clears the sums. It also
    passes the number of rounds to `lr_scaler`, for the next ``optimizer.step()``.

    Args:
        slots: The number of slots per round.
        accumulate: The number of rounds per step. See :meth:`Ring.steps`.
        lr_rule: How the learning rate scales with the number of rounds, or None to leave it
            unchanged.

    Raises:
        UsageError: If an argument is invalid.
    """

    def __init__(
        self,
        slots: int,
        accumulate: int | Mapping[int, int] | GradientNoise = 1,
        lr_rule: LrRule | None = None,
    ) -> None:
        self.lr_scaler = LearningRateScaler(lr_rule)
        if isinstance(accumulate, GradientNoise) and slots < 2:
            raise UsageError(
                "GradientNoise compares the micro-batches of a step, but the step has only one",
                hint="call ring.steps with slots=2 or more",
            )

        self._slots = slots
        self._schedule: GradientNoise | dict[int, int] | None  # None without accumulation.
        if isinstance(accumulate, GradientNoise):
            self._schedule = accumulate
        else:
            self._schedule = accumulation_schedule.parse_schedule(accumulate) or None

        # The number of committed rounds of the current step.
        self.rounds_done = 0
        self.gradients = GradientSum(measures_norm=self.measures_noise)
        self._noise_estimate = NoiseEstimate()
        self._clear()

    def _clear(self) -> None:
        self.rounds_done = 0
        self.samples = 0
        self.metrics: dict[str, tuple[float, float]] = {}  # The mean and the total weight, by name.
        self.nonfinite: tuple[tuple[int, tuple[int, ...]], ...] = ()
        self.gradients.clear()

    @property
    def measures_noise(self) -> bool:
        """Whether the gradient noise is measured, which needs each micro-batch's gradient norm."""
        return isinstance(self._schedule, GradientNoise)

    @property
    def is_enabled(self) -> bool:
        """Whether an optimizer step may have several rounds."""
        return self._schedule is not None

    def encode_schedule(self) -> dict[int, int]:
        """Return the schedule in the format of ``RunConfiguration.accumulate``."""
        if isinstance(self._schedule, GradientNoise):
            return encode_adaptive_accumulation(self._schedule.largest)
        return self._schedule or {}

    def continues_after(self, round_index: int) -> bool:
        """Return whether the optimizer step needs a further round after the current one.

        Call this before `add` counts the current round, whose index is ``round_index``.
        """
        if self._schedule is None:
            return False
        if isinstance(self._schedule, GradientNoise):
            rounds = self._noise_estimate.rounds
        else:
            # The step's first round selects the entry: round 8 if two rounds precede round 10.
            first_round = round_index - self.rounds_done
            rounds = accumulation_schedule.rounds_at(self._schedule, first_round)
        return self.rounds_done + 1 < rounds

    def add(self, decision: StepDecision, samples: int) -> None:
        """Add the metrics and the sample count of one round to the step's totals."""
        for (name, mean), weight in zip(
            decision.metrics.items(), decision.weights_of_metrics, strict=True
        ):
            self._add_metric(name, mean, weight)
        first_slot = self.rounds_done * self._slots
        self.nonfinite += tuple((first_slot + slot, ids) for slot, ids in decision.nonfinite)
        self.samples += samples
        self.rounds_done += 1

    def _add_metric(self, name: str, mean: float, weight: float) -> None:
        earlier_mean, earlier_weight = self.metrics.get(name, (0.0, 0.0))
        # The mean of a single round is not recomputed, because that could round it.
        if not earlier_weight:
            self.metrics[name] = (mean, weight)
        elif weight:
            total = earlier_mean * earlier_weight + mean * weight
            total_weight = earlier_weight + weight
            self.metrics[name] = (total / total_weight, total_weight)

    def end(self) -> AccumulatedStep:
        """Return the totals of the completed optimizer step, and reset them for the next step."""
        mean_squared_norm, measured_slots = self.metrics.pop(SQUARED_NORM, (0.0, 0.0))
        if isinstance(self._schedule, GradientNoise):
            self._noise_estimate = accumulation_schedule.observe(
                self._noise_estimate,
                mean_squared_norm=mean_squared_norm,
                squared_norm_of_mean=self.gradients.squared_norm,
                count=measured_slots,
                slots=self._slots,
                largest=self._schedule.largest,
            )
        self.lr_scaler.set_rounds(self.rounds_done)

        metrics = {name: mean for name, (mean, _) in sorted(self.metrics.items())}
        # The estimate counts slots. With 64 samples in 8 slots, a scale of 3 is 24 samples.
        noise_samples = 0.0
        if measured_slots:
            noise_samples = self._noise_estimate.scale * self.samples / measured_slots
        result = AccumulatedStep(
            self.rounds_done, self.samples, metrics, self.nonfinite, noise_samples
        )
        self._clear()
        return result

    def state_dict(self) -> dict[str, Any]:
        """Return this step's accumulated gradients and metrics, and the gradient noise estimate."""
        return {
            "done": self.rounds_done,
            "samples": self.samples,
            "metrics": self.metrics,
            "nonfinite": self.nonfinite,
            "gradients": _encode_totals(self.gradients.totals),
            "noise": dataclasses.astuple(self._noise_estimate),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the gradient accumulation state that :meth:`state_dict` returned."""
        self.rounds_done = state["done"]
        self.samples = state["samples"]
        self.metrics = dict(state["metrics"])
        self.nonfinite = state["nonfinite"]
        self.gradients.totals = _decode_totals(state["gradients"])
        self._noise_estimate = NoiseEstimate(*state["noise"])
