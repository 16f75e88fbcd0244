"""Gradient accumulation: an optimizer step consists of several *rounds* of one all-reduce each.

The ring protocol treats each round as an ordinary step, so accumulation does not affect the
micro-batch assignment, the sample order or the sample ledger. The optimizer runs only after the
last round. The gradients accumulated in earlier rounds are therefore part of the training state,
and are saved and transferred like optimizer state.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal, TypeAlias

import msgspec
import torch
from torch.utils.hooks import RemovableHandle

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.worker.ring.collective.step_agreement import StepDecision

from . import accumulation_schedule
from .accumulation_schedule import GradientNoise, NoiseEstimate

_NORM_CHUNK = 1 << 16
"""The number of elements that are converted to fp64 at a time.

Larger chunks miss the cache and are slower.
"""


class GradientSum:
    """Accumulates the all-reduced gradients over the rounds of one optimizer step.

    Attributes:
        is_last_round: Whether the next round to be added completes its step.
        squared_norm: The squared norm of the last complete step's gradient, if ``measures_norm`` is
            set.
    """

    def __init__(self, *, measures_norm: bool = False) -> None:
        self.is_last_round = True
        self.squared_norm = 0.0
        self._measures_norm = measures_norm
        self.clear()

    def clear(self) -> None:
        """Reset the accumulated gradients for the next optimizer step."""
        self._names: list[str] = []
        self._values: list[torch.Tensor] = []
        self._counts: list[float] = []
        self._loss_stats: list[float] = []

    def add(
        self,
        names: list[str],
        values: list[torch.Tensor],
        counts: list[float],
        loss_stats: list[float],
    ) -> tuple[list[torch.Tensor], list[float], list[float]]:
        """Add the gradients of one accumulation round, and return the totals.

        A single round is not copied.

        Args:
            names: The names of the trained parameters.
            values: Their flat gradients, as one tensor per dtype.
            counts: For each parameter, the number of slots in which it had a gradient.
            loss_stats: The loss statistics of the flat buffer.

        Raises:
            UnsupportedInRingMode: If this round trains other parameters than the earlier rounds.
        """
        # The loss statistics are empty until the first round of a step has been stored.
        if not self._loss_stats:
            if self.is_last_round:
                return values, counts, loss_stats
            self._names = names
            self._values = [value.clone() for value in values]
            self._counts = counts
            self._loss_stats = loss_stats
        elif names != self._names:
            differing = ", ".join(sorted(set(names) ^ set(self._names)))
            raise UnsupportedInRingMode(
                f"the accumulation rounds of a step train different parameters: {differing[:200]}",
                hint=(
                    "freeze and unfreeze parameters after the loop over the micro-batches, not "
                    "inside it"
                ),
            )
        else:
            # Sums that were loaded from a checkpoint or from a peer are in host memory.
            self._values = [
                total.to(new.device).add_(new)
                for total, new in zip(self._values, values, strict=True)
            ]
            self._counts = [a + b for a, b in zip(self._counts, counts, strict=True)]
            self._loss_stats = [a + b for a, b in zip(self._loss_stats, loss_stats, strict=True)]
        return self._values, self._counts, self._loss_stats

    def record_norm(self, means: Iterable[torch.Tensor]) -> None:
        """Record the squared norm of a complete step's mean gradient, if it is being measured."""
        if self._measures_norm and self.is_last_round:
            self.squared_norm = squared_norm(means)

    def export(self) -> list[Any]:
        """Return the accumulated gradients, counts and loss statistics as a serializable list."""
        return [self._names, self._values, self._counts, self._loss_stats]

    def load(self, exported: Sequence[Any]) -> None:
        """Restore the values that :meth:`export` returned."""
        self._names, self._values, self._counts, self._loss_stats = exported


def squared_norm(tensors: Iterable[torch.Tensor]) -> float:
    """Return the sum of the squares of all elements, computed in fp64 and in a fixed order."""
    total = torch.zeros((), dtype=torch.float64, device="cpu")
    for tensor in tensors:
        for part in tensor.reshape(-1).split(_NORM_CHUNK):
            wide = part.double()
            total = (wide * wide).sum().add(total.to(wide.device))
    return float(total)


SQUARED_NORM = "squared_gradient_of_a_slot"
"""The name of the metric that holds the squared gradient norm of a micro-batch.

The sample ledger stores it.
"""
LrRule: TypeAlias = Literal["linear", "sqrt"]
_RULES: dict[str, Callable[[float], float]] = {"linear": float, "sqrt": math.sqrt}
_MAX_ROUNDS_KEY = -1
"""The key in ``Terms.accumulate`` whose value is ``GradientNoise.largest``."""


class AccumulatedStep(msgspec.Struct, frozen=True):
    """The totals of an optimizer step over all of its accumulation rounds."""

    rounds: int
    samples: int
    metrics: dict[str, float]  # The mean of each metric over the micro-batches that logged it.
    nonfinite: tuple[tuple[int, tuple[int, ...]], ...]  # See `Step.nonfinite`.
    noise: float  # The gradient noise scale in samples, or 0 if it is not measured.


class Accumulation:
    """Counts the rounds of each optimizer step, sums their results, and scales the learning rate.

    The step loop calls `add` after each round, and `end` after the last one. `end` also sets the
    factor that the hooks from `register_hooks` apply during the next ``optimizer.step()``.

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
        if lr_rule is not None and lr_rule not in _RULES:
            raise UsageError(
                f"unknown lr_rule {lr_rule!r}",
                hint=f"use one of {', '.join(_RULES)}, or omit lr_rule",
            )
        if isinstance(accumulate, GradientNoise) and slots < 2:
            raise UsageError(
                "GradientNoise compares the micro-batches of a step, but the step has only one",
                hint="call ring.steps with slots=2 or more",
            )

        self._slots = slots
        self._adaptive: GradientNoise | None = None
        # The schedule has the format of `Terms.accumulate`, and is empty without accumulation.
        if isinstance(accumulate, GradientNoise):
            self._adaptive = accumulate
            self.schedule = {_MAX_ROUNDS_KEY: accumulate.largest}
        else:
            self.schedule = accumulation_schedule.parse_schedule(accumulate)

        # The number of committed rounds of the current step.
        self.rounds_done = 0
        self.gradients = GradientSum(measures_norm=self.measures_noise)
        self.noise = NoiseEstimate()
        self._lr_factor = 1.0
        self._lr_rule = None if lr_rule is None else _RULES[lr_rule]
        # For each running call of `step()`, outermost first: the groups that it has scaled, with
        # their unscaled rates.
        self._scaled_groups: list[list[tuple[dict[str, Any], Any]]] = []
        self._hooks: list[RemovableHandle] = []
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
        return self._adaptive is not None

    def continues_after(self, step: int) -> bool:
        """Return whether the optimizer step needs a further round after the round ``step``."""
        if not self.schedule:
            return False
        if self._adaptive:
            rounds = self.noise.rounds
        else:
            rounds = accumulation_schedule.rounds_at(self.schedule, step - self.rounds_done)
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
        slot_norm, count = self.metrics.pop(SQUARED_NORM, (0.0, 0.0))
        if self._adaptive:
            self.noise = accumulation_schedule.observe(
                self.noise,
                each=slot_norm,
                mean=self.gradients.squared_norm,
                count=count,
                slots=self._slots,
                largest=self._adaptive.largest,
            )
        if self._lr_rule is not None:
            self._lr_factor = self._lr_rule(self.rounds_done)

        metrics = {name: mean for name, (mean, _) in sorted(self.metrics.items())}
        noise = self.noise.scale * self.samples / count if count else 0.0
        result = AccumulatedStep(self.rounds_done, self.samples, metrics, self.nonfinite, noise)
        self._clear()
        return result

    def register_hooks(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        """Make the optimizers scale their learning rate during ``step()``.

        Schedulers see the unscaled rate.

        Raises:
            UsageError: If an optimizer has no numeric learning rate.
        """
        if self._lr_rule is None:
            return

        distinct = {id(optimizer): optimizer for optimizer in optimizers}
        for optimizer in distinct.values():
            rates = [group.get("lr") for group in optimizer.param_groups]
            if not all(isinstance(rate, float | int | torch.Tensor) for rate in rates):
                raise UsageError(
                    f"lr_rule cannot be used with {type(optimizer).__name__}, which chooses its "
                    "own learning rate",
                    hint="omit lr_rule",
                )
            self._hooks.append(optimizer.register_step_pre_hook(self._scale_learning_rates))
            self._hooks.append(optimizer.register_step_post_hook(self._restore_learning_rates))

    def _scale_learning_rates(
        self, optimizer: torch.optim.Optimizer, args: Any, kwargs: dict[str, Any]
    ) -> None:
        # The first argument is the optimizer.
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is not None:
            raise UsageError(
                f"lr_rule cannot be used with {type(optimizer).__name__}.step(closure), because "
                "the batch size is unknown until the closure has run",
                hint=(
                    "compute the gradient first and call step() without a closure, or omit lr_rule"
                ),
            )

        # Calls are nested if an optimizer calls its base class, or shares its groups with an
        # optimizer inside it.
        scaled = {id(group) for call in self._scaled_groups for group, _ in call}
        groups = []
        if self._lr_factor != 1.0:
            groups = [group for group in optimizer.param_groups if id(group) not in scaled]
        self._scaled_groups.append([(group, group["lr"]) for group in groups])
        for group in groups:
            group["lr"] = group["lr"] * self._lr_factor

    def _restore_learning_rates(self, *_: object) -> None:
        for group, lr in self._scaled_groups.pop():
            group["lr"] = lr

    def check_learning_rates(self) -> None:
        """Raise ``UsageError`` if a failed ``optimizer.step()`` has left a learning rate scaled."""
        if any(self._scaled_groups):
            raise UsageError(
                "optimizer.step() raised an exception that the script caught, so lr_rule could "
                "not restore the learning rate",
                hint="do not catch exceptions from optimizer.step(), or omit lr_rule",
            )
        self._scaled_groups.clear()

    def close(self) -> None:
        """Remove the hooks that scale the learning rate."""
        while self._scaled_groups:
            self._restore_learning_rates()
        while self._hooks:
            self._hooks.pop().remove()

    def state_dict(self) -> dict[str, Any]:
        """Return this step's accumulated gradients and metrics, and the gradient noise estimate."""
        return {
            "done": self.rounds_done,
            "samples": self.samples,
            "metrics": self.metrics,
            "nonfinite": self.nonfinite,
            "gradients": self.gradients.export(),
            "noise": dataclasses.astuple(self.noise),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the gradient accumulation state that :meth:`state_dict` returned."""
        self.rounds_done = state["done"]
        self.samples = state["samples"]
        self.metrics = dict(state["metrics"])
        self.nonfinite = state["nonfinite"]
        self.gradients.load(state["gradients"])
        self.noise = NoiseEstimate(*state["noise"])
