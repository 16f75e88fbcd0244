"""Combines the gradients of a step's micro-batches as the transformers Trainer would in a single process.

The Trainer divides each loss either by the number of micro-batches or by `num_items_in_batch`, the token count N of the
whole step. A worker only knows the token counts nᵢ of its own micro-batches. It therefore divides each loss sum Sᵢ by
nᵢ and weights the result by nᵢ: `Σ nᵢ (Sᵢ / nᵢ) / Σ nᵢ = Σ Sᵢ / N`. This is only correct if the whole loss is divided
by the token count, which `detect_scaling` verifies before the first step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Literal

import torch

from reknit.runtime.errors import UnsupportedInRingMode
from reknit.worker.integrations.accumulation_steps import MicroBatches
from reknit.worker.ring.data.random_generators import seed_all
from reknit.worker.ring.training.module_buffers import preserve_buffers_and_rng
from reknit.worker.ring.training.step_api import Step
from reknit.worker.ring.training.tracked import Tracked

from . import _compat

Scaling = Literal["per_item", "unscaled"]
"""Whether the loss of a micro-batch is divided by `num_items_in_batch`, or is independent of it."""


class Accumulation:
    """Replaces `Accelerator.backward`, so that each micro-batch's gradient gets the correct weight in the all-reduce.

    Args:
        batches: The number of micro-batches in each step.
        scaling: How the loss depends on `num_items_in_batch`.
    """

    def __init__(self, batches: MicroBatches, scaling: Scaling) -> None:
        self.batches, self._scaling = batches, scaling
        self._calls = 0
        self._weight: Any = 1

    def begin(self, step: Step, items: Any, scaler: torch.amp.GradScaler | None) -> Callable[..., None]:
        """Start a micro-batch, and return the function that `training_step` uses to backpropagate its losses."""
        self._calls = 0
        by_items = self._scaling == "per_item" and items is not None
        weight, factor = (items, 1) if by_items else (1, self.batches.of(step.index))
        self._weight = weight

        def backward(loss: torch.Tensor, **options: Any) -> None:
            # A second loss of the same micro-batch is added to the first, so the weight counts only once.
            extra = {} if self._calls else {"weight": weight}
            self._calls += 1
            step.backward(loss if factor == 1 else loss * factor, scaler=scaler, **extra, **options)

        return backward

    def share(self, value: torch.Tensor) -> tuple[float, float]:
        """Convert the loss that `training_step` returned to a `(weighted value, weight)` pair for `step.log`."""
        weight = float(self._weight)
        return (float(value) * weight if weight else 0.0), weight

    def totals(self, step: Step) -> dict[str, float]:
        """Return the step's total loss, FLOPs and tokens, as the Trainer would have accumulated them."""
        count = self.batches.of(step.index)
        by_items = {"loss"} if self._scaling == "per_item" else set()
        names = ("loss", "flos", "tokens")
        return {name: step.metrics.get(name, 0.0) * (1 if name in by_items else count) for name in names}

    def end(self, step: Step, model: torch.nn.Module) -> None:
        """After `training_step` has returned, check that it did not bypass `accelerator.backward`.

        A micro-batch without any backward pass is skipped.

        Raises:
            UnsupportedInRingMode: If `training_step` called `loss.backward()`, which leaves the gradient unweighted.
        """
        if self._calls:
            return
        if any(p.grad is not None for p in model.parameters()):
            raise UnsupportedInRingMode(
                "training_step called loss.backward() directly, which is not supported in ring mode",
                hint="call self.accelerator.backward(loss), as the Trainer does",
            )
        step.skip()


def detect_scaling(trainer: Any, model: torch.nn.Module, inputs: Any) -> Scaling:
    """Determine how the losses that `training_step` backpropagates depend on `num_items_in_batch`.

    Args:
        trainer: The Trainer.
        model: The model as the Trainer passes it to `training_step`.
        inputs: A micro-batch that is identical on all workers.

    Raises:
        UnsupportedInRingMode: If only a part of the loss is divided by `num_items_in_batch`.
    """
    items = _compat.count_items(trainer, inputs)
    if items is None or not items:
        return "unscaled"
    full, half = (_losses(trainer, model, inputs, count_) for count_ in (items, 2 * items))
    if all(math.isclose(a, 2 * b, rel_tol=1e-6) for a, b in zip(full, half, strict=True)):
        return "per_item"
    if all(math.isclose(a, b, rel_tol=1e-6) for a, b in zip(full, half, strict=True)):
        return "unscaled"
    raise UnsupportedInRingMode(
        "only a part of the loss is divided by num_items_in_batch, so the micro-batches of several workers "
        f"cannot be combined correctly (loss with {int(items)} items: {full}; with twice as many: {half})",
        hint="in compute_loss, divide either the whole loss or none of it by num_items_in_batch; for a mixture of "
        "experts, set output_router_logits=False",
    )


def _losses(trainer: Any, model: torch.nn.Module, inputs: Any, items: Any) -> list[float]:
    found: list[float] = []
    with _dry_run(trainer, found), preserve_buffers_and_rng(Tracked(model=model)):
        seed_all(0)
        trainer.training_step(model, dict(inputs) if isinstance(inputs, dict) else inputs, items)
    return found


@contextmanager
def _dry_run(trainer: Any, losses: list[float]) -> Iterator[None]:
    """Make `training_step` record its losses instead of backpropagating or logging them."""
    accelerator, log = trainer.accelerator, vars(trainer).get("log")
    backward, accelerator.backward = accelerator.backward, lambda loss, **_: losses.append(float(loss.detach()))
    trainer.log = lambda *_, **__: None
    try:
        yield
    finally:
        accelerator.backward = backward
        del trainer.log
        if log is not None:
            trainer.log = log
