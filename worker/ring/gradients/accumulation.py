"""Gradient accumulation: an optimizer step consists of several *rounds* with one sum each.

The ring treats each round as an ordinary step, so accumulation does not affect the assignment of
slots, the sample order or the ledger. The optimizer runs only after the last round. The gradients
of earlier rounds are therefore training state, and are saved and transferred like optimizer state.
"""

from __future__ import annotations

import collections
import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, TypeAlias

import torch
from torch.utils.hooks import RemovableHandle

from reknit._compat.torch_internals import norm_all
from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.events.common import encode_adaptive_accumulation
from reknit.worker.device.inventory import HOST

LrRule: TypeAlias = Literal["linear", "sqrt"]
_LR_RULES: dict[str, Callable[[float], float]] = {"linear": float, "sqrt": math.sqrt}

SQUARED_NORM = "squared_gradient_of_a_slot"  # The metric from which the noise is estimated.
_SMOOTHING = 0.05  # The weight of the latest step, whose own estimate is very noisy.
MIN_STEPS_BETWEEN_CHANGES = 20  # The moving averages cover about 1 / _SMOOTHING steps.
_NORM_CHUNK = 1 << 16  # Converting more elements to fp64 at a time would miss the cache.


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


@dataclasses.dataclass
class NoiseEstimate:
    """The running estimate of the gradient noise scale, and the batch size that follows from it.

    The scale is the batch size at which the noise in a gradient is as large as the true gradient
    (McCandlish et al., "An Empirical Model of Large-Batch Training", 2018).
    """

    rounds: int = 1
    # The total variance of a slot's gradient, and the squared norm of the true gradient. Both are
    # smoothed in the same way, so their ratio needs no bias correction.
    variance: float = 0.0
    signal: float = 0.0
    steps: int = 0  # Since `rounds` has changed.

    @property
    def scale(self) -> float:
        """The gradient noise scale, in micro-batches."""
        if self.variance <= 0:
            return 0.0
        return self.variance / self.signal if self.signal > 0 else math.inf

    def observe(
        self,
        mean_squared_norm: float,
        squared_norm_of_mean: float,
        count: float,
        slots: int,
        largest: int,
    ) -> None:
        """Include the gradients of a step with ``count`` micro-batches, and choose `rounds`."""
        excess = mean_squared_norm - squared_norm_of_mean
        if count < 2 or not math.isfinite(excess):
            return
        # These are the unbiased estimators of appendix A.1, for 1 and `count` micro-batches.
        variance = excess * count / (count - 1)
        signal = squared_norm_of_mean - variance / count
        self.variance += _SMOOTHING * (variance - self.variance)
        self.signal += _SMOOTHING * (signal - self.signal)
        self.steps += 1
        if self.steps < MIN_STEPS_BETWEEN_CHANGES:
            return
        # The gap between the two thresholds keeps the size constant while the noise is.
        wanted = self.scale / slots
        if 2 * self.rounds <= min(wanted, largest):
            self.rounds *= 2
            self.steps = 0
        elif wanted < self.rounds / 2 and self.rounds > 1:
            self.rounds //= 2
            self.steps = 0


def squared_norm(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Return the sum of the squares of all elements, computed in a fixed order.

    The CPU uses fp64. An accelerator uses fp32 for each tensor, with a few kernels for all of them.
    """
    total = torch.zeros((), dtype=torch.float64, device=HOST)
    by_device = collections.defaultdict(list)
    for tensor in tensors:
        if tensor.is_cpu:
            for part in tensor.reshape(-1).split(_NORM_CHUNK):
                total = part.double().square().sum() + total
        else:
            by_device[tensor.device, tensor.dtype].append(tensor)
    for (device, dtype), group in by_device.items():
        norms = torch.stack(norm_all(group, torch.promote_types(dtype, torch.float32)))
        # A scalar on the CPU needs no transfer.
        total = norms.square().sum() + (total if total.is_cpu else total.to(device))
    return total


@dataclasses.dataclass
class GradientSum:
    """Adds up the summed gradients of the rounds of one optimizer step."""

    measures_norm: bool
    is_last_round: bool = True  # Whether the next `add` completes the optimizer step.
    squared_norm: float = 0.0  # Of the latest complete step's gradient.
    # The arguments of `add`, summed over the rounds so far.
    totals: tuple[list[str], list[torch.Tensor], list[float]] | None = None

    def add(
        self, names: list[str], values: list[torch.Tensor], counts: list[float]
    ) -> tuple[list[torch.Tensor], list[float]]:
        """Add a round's gradient sections and the counts in its trailer, and return the totals."""
        if self.totals:
            earlier_names, earlier_values, earlier_counts = self.totals
            if names != earlier_names:
                differing = ", ".join(sorted(set(names) ^ set(earlier_names)))[:200]
                raise UnsupportedInRingMode(
                    f"the accumulation rounds of a step train different parameters: {differing}",
                    hint="freeze and unfreeze parameters after the loop over the micro-batches, "
                    "not inside it",
                )
            # Sums that were loaded from a checkpoint or from a peer are in host memory.
            values = [
                total.to(new.device).add_(new)
                for total, new in zip(earlier_values, values, strict=True)
            ]
            counts = [total + new for total, new in zip(earlier_counts, counts, strict=True)]
        elif not self.is_last_round:
            values = [value.clone() for value in values]
        self.totals = None if self.is_last_round else (names, values, counts)
        return values, counts

    def record_norm(self, totals: list[torch.Tensor], divisors: Mapping[Any, torch.Tensor]) -> None:
        """Measure a complete step's mean gradient, if the noise estimate needs it."""
        if self.measures_norm and self.is_last_round:
            self.squared_norm = float(squared_norm(each / divisors[each.dtype] for each in totals))


class Accumulation:
    """Counts the rounds of each optimizer step, and sums their results.

    Each round adds to `gradients` and then calls `add`, and `end` follows the last round.
    `Ring.steps` describes the arguments.

    Attributes:
        schedule: The rounds per step, in the format of ``RunConfiguration.accumulate``.
        nonfinite: A pair (slot, sample IDs) for each micro-batch with a non-finite result.
    """

    def __init__(
        self,
        slots: int,
        accumulate: int | Mapping[int, int] | GradientNoise = 1,
        lr_rule: LrRule | None = None,
    ) -> None:
        self.lr_scaler = LearningRateScaler(lr_rule)
        self._slots = slots
        self._largest = 0  # The limit of a `GradientNoise`.
        if isinstance(accumulate, GradientNoise):
            if slots < 2:
                raise UsageError(
                    "GradientNoise compares the micro-batches of a step, but the step has only one",
                    hint="call ring.steps with slots=2 or more",
                )
            self._largest = accumulate.largest
            self.schedule = encode_adaptive_accumulation(accumulate.largest)
        else:
            self.schedule = _parse_schedule(accumulate)
        self.is_enabled = bool(self.schedule)
        self.measures_noise = bool(self._largest)
        self.gradients = GradientSum(measures_norm=self.measures_noise)
        self._noise = NoiseEstimate()
        self._clear()

    def _clear(self) -> None:
        self.rounds_done = 0
        self.samples = 0
        self._metrics: dict[str, tuple[float, float]] = {}  # The mean and the total weight.
        self.nonfinite: tuple[tuple[int, tuple[int, ...]], ...] = ()

    def continues_after(self, round_index: int) -> bool:
        """Return whether a further round follows the current one, which `add` has not counted."""
        if self.measures_noise:
            return self.rounds_done + 1 < self._noise.rounds
        for start, rounds in reversed(self.schedule.items()):
            # The step's first round selects the entry: round 8 if two rounds precede round 10.
            if start <= round_index - self.rounds_done:
                return self.rounds_done + 1 < rounds
        return False

    def add(
        self,
        metrics: Mapping[str, tuple[float, float]],
        nonfinite: Iterable[tuple[int, tuple[int, ...]]],
        samples: int,
    ) -> None:
        """Count a round, given the sum and the weight of each of its metrics."""
        for name, (total, weight) in metrics.items():
            mean = total / weight if weight else math.nan
            earlier_mean, earlier_weight = self._metrics.get(name, (0.0, 0.0))
            # The mean of a single round is not recomputed, because that could round it.
            if not earlier_weight:
                self._metrics[name] = (mean, weight)
            elif weight:
                both = earlier_weight + weight
                self._metrics[name] = ((earlier_mean * earlier_weight + mean * weight) / both, both)
        for slot, ids in nonfinite:
            self.nonfinite += ((self.rounds_done * self._slots + slot, ids),)
        self.samples += samples
        self.rounds_done += 1

    def end(self) -> tuple[dict[str, float], float]:
        """Reset the totals of a completed optimizer step.

        Returns the mean of each metric, and the gradient noise scale in samples, or else 0.
        """
        noise_samples = 0.0
        if SQUARED_NORM in self._metrics:
            mean_squared_norm, count = self._metrics.pop(SQUARED_NORM)
            self._noise.observe(
                mean_squared_norm, self.gradients.squared_norm, count, self._slots, self._largest
            )
            noise_samples = self._noise.scale * self.samples / count
        self.lr_scaler.rounds = self.rounds_done
        metrics = {name: mean for name, (mean, _) in sorted(self._metrics.items())}
        self._clear()
        return metrics, noise_samples

    def state_dict(self) -> dict[str, Any]:
        """Return the totals of the rounds so far, and the noise estimate."""
        return {
            "done": self.rounds_done,
            "samples": self.samples,
            "metrics": self._metrics,
            "nonfinite": self.nonfinite,
            "gradients": self.gradients.totals,
            "noise": dataclasses.astuple(self._noise),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from the result of `state_dict`."""
        self.rounds_done = state["done"]
        self.samples = state["samples"]
        self._metrics = dict(state["metrics"])
        self.nonfinite = state["nonfinite"]
        self.gradients.totals = state["gradients"]
        self._noise = NoiseEstimate(*state["noise"])


def _parse_schedule(accumulate: object) -> dict[int, int]:
    """Return the rounds per step by starting round, in order, or nothing without accumulation."""
    schedule = {0: accumulate} if isinstance(accumulate, int) else accumulate
    if not isinstance(schedule, Mapping):
        raise UsageError(
            f"invalid value for accumulate: {accumulate!r}",
            hint="pass a number such as 4, a schedule such as {0: 1, 1000: 4}, or "
            "reknit.GradientNoise(largest=8)",
        )
    for first, rounds in schedule.items():
        if type(first) is not int or first < 0:
            raise UsageError(
                f"invalid step {first!r} in the accumulate schedule",
                hint="use non-negative integers as keys; for example, {0: 1, 1000: 4} accumulates "
                "4 rounds from step 1000 on",
            )
        if type(rounds) is not int or rounds < 1:
            raise UsageError(
                f"accumulate must be an integer of at least 1, got {rounds!r} for step {first}"
            )
    return {} if schedule == {0: 1} else dict(sorted(schedule.items()))


class LearningRateScaler:
    """Scales the learning rates during ``optimizer.step()``, so that schedulers do not see it."""

    def __init__(self, rule: LrRule | None) -> None:
        if rule not in (None, *_LR_RULES):
            raise UsageError(
                f"unknown lr_rule {rule!r}", hint="use one of linear, sqrt, or omit lr_rule"
            )
        self.rounds = 1  # Of the latest complete step.
        self._rule = rule or ""
        # For each running `step()`, outermost first: the groups that it has scaled, with their
        # unscaled rates.
        self._calls: list[list[tuple[dict[str, Any], Any]]] = []
        self._hooks: list[RemovableHandle] = []

    def register_hooks(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        """Apply the rule, if any, to these optimizers."""
        if not self._rule:
            return
        for optimizer in optimizers:
            for group in optimizer.param_groups:
                if not isinstance(group.get("lr"), float | int | torch.Tensor):
                    raise UsageError(
                        f"lr_rule cannot be used with {type(optimizer).__name__}, which chooses "
                        "its own learning rate",
                        hint="omit lr_rule",
                    )
            self._hooks += [
                optimizer.register_step_pre_hook(self._scale),
                optimizer.register_step_post_hook(self._restore),
            ]

    def _scale(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: dict[str, Any]) -> None:
        closure = args[1] if len(args) > 1 else kwargs.get("closure")  # `args[0]` is the optimizer.
        if closure is not None:
            raise UsageError(
                f"lr_rule cannot be used with {type(optimizer).__name__}.step(closure), because "
                "the batch size is unknown until the closure has run",
                hint="compute the gradient first and call step() without a closure, or omit "
                "lr_rule",
            )
        # Calls are nested if an optimizer calls its base class, shares its groups with an
        # optimizer inside it, or is tracked under two names.
        scaled = {id(group) for call in self._calls for group, _ in call}
        self._calls.append([])
        for group in optimizer.param_groups:
            if self.rounds > 1 and id(group) not in scaled:
                self._calls[-1].append((group, group["lr"]))
                group["lr"] = group["lr"] * _LR_RULES[self._rule](self.rounds)

    def _restore(self, *_: object) -> None:
        for group, lr in self._calls.pop():
            group["lr"] = lr

    def check_and_reset(self) -> None:
        """Forget the calls of ``optimizer.step()`` that have ended with an exception."""
        if any(self._calls):
            raise UsageError(
                "optimizer.step() raised an exception that the script caught, so lr_rule could "
                "not restore the learning rate",
                hint="do not catch exceptions from optimizer.step(), or omit lr_rule",
            )
        self._calls.clear()

    def close(self) -> None:
        """Restore any scaled rates, and remove the hooks."""
        while self._calls:
            self._restore()
        for hook in self._hooks:
            hook.remove()
