"""The recipes that scale the learning rate give the rates of a scheduler that was created for the
new world size.
"""

from __future__ import annotations

import types
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler

import reknit
from support.documentation import recipe

PAGE = "docs/how-to/change-a-run.md"
SIMPLE = {
    "lambda": lambda optimizer, _: lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    "cosine": lambda optimizer, _: lr_scheduler.CosineAnnealingLR(optimizer, 20),
    "restarts": lambda optimizer, _: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 4),
    "step": lambda optimizer, _: lr_scheduler.StepLR(optimizer, 4),
}
COMPOSITE = {
    "one cycle": lambda optimizer, rate: lr_scheduler.OneCycleLR(optimizer, rate, total_steps=20),
    "sequential": lambda optimizer, rate: lr_scheduler.SequentialLR(
        optimizer,
        [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, 9, rate / 10)],
        [8],
    ),
}


class Training:
    def __init__(self, create: Callable[..., Any], rate: float) -> None:
        self.model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), rate)
        self.scheduler = create(self.optimizer, rate)

    def rates(self, steps: int) -> list[float]:
        """Return the rates that the optimizer uses in the next steps."""
        rates: list[float] = []
        with self.optimizer.register_step_pre_hook(
            lambda optimizer, *_: rates.append(optimizer.param_groups[0]["lr"])
        ):
            for _ in range(steps):
                self.optimizer.step()
                self.scheduler.step()
        return rates


@pytest.mark.parametrize("name", SIMPLE)
def test_on_resize_scales_all_later_rates(name: str) -> None:
    training = Training(SIMPLE[name], 0.2)
    names = vars(training) | {"reknit": reknit}
    exec(recipe(PAGE, "Scale the learning rate with the world size"), names)
    training.rates(5)
    names["on_resize"](2, 3)
    assert training.rates(10) == pytest.approx(Training(SIMPLE[name], 0.3).rates(15)[5:])


@pytest.mark.parametrize("name", SIMPLE | COMPOSITE)
def test_hooks_scale_the_rate_under_any_scheduler(name: str) -> None:
    create, world = (SIMPLE | COMPOSITE)[name], types.SimpleNamespace(get_world_size=lambda: 2)
    training = Training(create, 0.1)
    exec(
        recipe(PAGE, "Scale the learning rate under any scheduler"),
        vars(training) | {"dist": world},
    )
    assert training.rates(5) == pytest.approx(Training(create, 0.2).rates(5))
    world.get_world_size = lambda: 3
    assert training.rates(10) == pytest.approx(Training(create, 0.3).rates(15)[5:])
