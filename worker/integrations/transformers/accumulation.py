"""How the gradients of a step's micro-batches become one: the library adds up what each of them backpropagates.

It divides a loss by `num_items_in_batch`, the tokens of the whole step, or by the number of micro-batches. A worker
knows the tokens of its own micro-batches only. So it has the loss divided by these, and lets it count by them:
`Σ nᵢ (Sᵢ / nᵢ) / Σ nᵢ` is `Σ Sᵢ / N`. That holds if the whole loss is divided by that number; `scaling_of` tries it out
before the first step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Literal

import torch

from reknit.runtime.errors import UnsupportedInRingMode
from reknit.worker.data.random_generators import seed_all
from reknit.worker.integrations.accumulation_steps import MicroBatches
from reknit.worker.state.tracked import Tracked
from reknit.worker.training.module_buffers import preserve_buffers_and_rng
from reknit.worker.training.step_api import Step

from . import _compat

Scaling = Literal["by items", "as it is"]
"""A micro-batch's loss is divided by the number of items that it is given; or does not care for it."""


class Accumulation:
    """Stands in for the `backward` of the library's accelerator.

    Args:
        batches: how many micro-batches a step has.
        scaling: of the losses.
    """

    def __init__(self, batches: MicroBatches, scaling: Scaling) -> None:
        self.batches, self._scaling = batches, scaling
        self._calls = 0
        self._weight: Any = 1

    def begin(self, step: Step, items: Any, scaler: torch.amp.GradScaler | None) -> Callable[..., None]:
        """A micro-batch is handed to `training_step`; returns what backpropagates its losses."""
        self._calls = 0
        by_items = self._scaling == "by items" and items is not None
        weight, factor = (items, 1) if by_items else (1, self.batches.of(step.index))
        self._weight = weight

        def backward(loss: torch.Tensor, **options: Any) -> None:
            # a second loss of the same micro-batch is a further term of the first
            more = {} if self._calls else {"weight": weight}
            self._calls += 1
            step.backward(loss if factor == 1 else loss * factor, scaler=scaler, **more, **options)

        return backward

    def share(self, value: torch.Tensor) -> tuple[float, float]:
        """What `training_step` returned, as a metric that `totals` adds up as the losses."""
        weight = float(self._weight)
        return (float(value) * weight if weight else 0.0), weight

    def totals(self, step: Step) -> dict[str, float]:
        """What the library would have added up, of each metric of the step."""
        count = self.batches.of(step.index)
        by_items = {"loss"} if self._scaling == "by items" else set()
        names = ("loss", "flos", "tokens")
        return {name: step.metrics.get(name, 0.0) * (1 if name in by_items else count) for name in names}

    def end(self, model: torch.nn.Module) -> None:
        """`training_step` is done.

        Raises:
            UsageError: it has backpropagated by itself, so that nobody knows how the gradient counts.
        """
        if not self._calls and any(p.grad is not None for p in model.parameters()):
            raise UnsupportedInRingMode(
                "training_step called loss.backward()", hint="call self.accelerator.backward(loss), as the Trainer does"
            )


def scaling_of(trainer: Any, model: torch.nn.Module, inputs: Any) -> Scaling:
    """Find out how the losses that `training_step` backpropagates depend on `num_items_in_batch`.

    Args:
        trainer: the Trainer.
        model: as it trains it.
        inputs: a micro-batch, the same on each worker.

    Raises:
        UsageError: a part of the loss is divided by it, another part is not.
    """
    items = _compat.count_items(trainer, inputs)
    if items is None or not items:
        return "as it is"
    one, half = (_losses(trainer, model, inputs, many) for many in (items, 2 * items))
    if all(math.isclose(a, 2 * b, rel_tol=1e-6) for a, b in zip(one, half, strict=True)):
        return "by items"
    if all(math.isclose(a, b, rel_tol=1e-6) for a, b in zip(one, half, strict=True)):
        return "as it is"
    raise UnsupportedInRingMode(
        "a part of the loss is divided by num_items_in_batch, and another part is not: nobody could add up the "
        f"micro-batches of several workers as one would (with {int(items)} items {one}, with twice as many {half})",
        hint="divide all of it by num_items_in_batch in compute_loss, or none of it; a mixture of experts has "
        "output_router_logits=False",
    )


def _losses(trainer: Any, model: torch.nn.Module, inputs: Any, items: Any) -> list[float]:
    found: list[float] = []
    with _tried(trainer, found), preserve_buffers_and_rng(Tracked(model=model)):
        seed_all(0)
        trainer.training_step(model, dict(inputs) if isinstance(inputs, dict) else inputs, items)
    return found


@contextmanager
def _tried(trainer: Any, losses: list[float]) -> Iterator[None]:
    """What `training_step` does leaves no trace."""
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
