"""`--new-hyperparameters` gives the options of a training that has always had the new values."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as schedules

from reknit.errors import UsageError
from reknit.worker.state.checks.hyperparameters import ScriptValues
from reknit.worker.state.checks.settings import read_settings
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.schedulers import Schedulers


class Warmup:
    def __init__(self, steps: int) -> None:
        self.steps = steps

    def __call__(self, step: int) -> float:
        return min(1, (step + 1) / self.steps)


# Each function receives an optimizer, its rate and a length.
SCHEDULES: dict[str, Callable[[Any, float, int], Any]] = {
    "none": lambda o, rate, n: None,
    "lambda": lambda o, rate, n: schedules.LambdaLR(o, lambda step: 1 / (1 + step)),
    "callable": lambda o, rate, n: schedules.LambdaLR(o, Warmup(n)),
    "step": lambda o, rate, n: schedules.StepLR(o, n // 5, 0.5),
    "milestones": lambda o, rate, n: schedules.MultiStepLR(o, [n // 5, n // 2]),
    "cosine": lambda o, rate, n: schedules.CosineAnnealingLR(o, n, 0.001),
    "restarts": lambda o, rate, n: schedules.CosineAnnealingWarmRestarts(o, n // 5, 2),
    "one cycle": lambda o, rate, n: schedules.OneCycleLR(o, rate, 40, pct_start=n / 100),
    "final rate": lambda o, rate, n: schedules.OneCycleLR(o, rate, 16, final_div_factor=n),
    "cyclic": lambda o, rate, n: schedules.CyclicLR(o, rate, n / 10, 4),
    "sequential": lambda o, rate, n: schedules.SequentialLR(
        o, [schedules.LinearLR(o), schedules.CosineAnnealingLR(o, n, rate / 10)], [n // 5]
    ),
    "chained": lambda o, rate, n: schedules.ChainedScheduler(
        [schedules.LinearLR(o), schedules.CosineAnnealingLR(o, n)]
    ),
}


class Training:
    def __init__(
        self, create: Callable[..., Any], rate: Any, length: int = 20, **options: Any
    ) -> None:
        model = torch.nn.Linear(1, 1)
        groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": 0.5}]
        self.optimizer = options.pop("kind", torch.optim.AdamW)(groups, rate, **options)
        self.scheduler = create(self.optimizer, rate, length)
        items = Items({"optimizer": self.optimizer, "scheduler": self.scheduler})
        schedulers = Schedulers(items)
        self.settings = read_settings(items, {}, schedulers)
        self.values = ScriptValues(items, schedulers)

    def options(self, steps: int) -> list[list[dict[str, Any]]]:
        """Return the groups' options in the next steps."""
        used = []
        for _ in range(steps):
            used.append([{**group, "params": None} for group in self.optimizer.param_groups])
            self.optimizer.step()
            if isinstance(self.scheduler, schedules.ReduceLROnPlateau):
                self.scheduler.step(1.0)
            elif self.scheduler:
                self.scheduler.step()
        return used

    def resume(self, saved: Training) -> Training:
        saved.options(5)
        self.optimizer.load_state_dict(saved.optimizer.state_dict())
        if self.scheduler:
            self.scheduler.load_state_dict(saved.scheduler.state_dict())
        self.values.apply(saved.settings, self.settings)
        return self


@pytest.mark.parametrize("edit", [{"rate": 0.03}, {"length": 30}, {"weight_decay": 0.3}], ids=str)
@pytest.mark.parametrize("name", SCHEDULES)
def test_later_steps_have_exactly_the_new_options(name: str, edit: dict[str, Any]) -> None:
    create, new = SCHEDULES[name], {"rate": 0.1} | edit
    resumed = Training(create, **new).resume(Training(create, 0.1))
    assert resumed.options(10) == Training(create, **new).options(15)[5:]


def rates(training: Training, steps: int) -> list[float]:
    return [float(group["lr"]) for groups in training.options(steps) for group in groups]


def test_plateau_keeps_its_reductions_and_gets_its_new_options() -> None:
    def create(optimizer: Any, _: float, patience: int) -> Any:
        return schedules.ReduceLROnPlateau(optimizer, factor=0.5, patience=patience)

    resumed = Training(create, 0.04, 99).resume(Training(create, 0.1, 1))
    assert rates(resumed, 4) == pytest.approx([0.04 / 4, 0.5 / 4] * 4)


def test_optimizer_that_starts_with_a_state_gets_the_new_default() -> None:
    create, kind = SCHEDULES["step"], torch.optim.Adagrad
    resumed = Training(create, 0.03, kind=kind).resume(Training(create, 0.1, kind=kind))
    assert rates(resumed, 5) == rates(Training(create, 0.03, kind=kind), 10)[10:]


def test_rate_in_a_tensor_keeps_its_type() -> None:
    create = SCHEDULES["none"]
    resumed = Training(create, torch.tensor(0.25)).resume(Training(create, torch.tensor(0.1)))
    assert resumed.optimizer.param_groups[0]["lr"].equal(torch.tensor(0.25))


class ForeignScheduler:
    def __init__(self, optimizer: Any, *_: object) -> None:
        self.optimizer = optimizer

    def step(self) -> None: ...
    def state_dict(self) -> None: ...
    def load_state_dict(self, _: None) -> None: ...


def test_edit_that_would_not_take_effect_is_refused() -> None:
    with pytest.raises(UsageError, match="the ForeignScheduler is not an LRScheduler"):
        Training(ForeignScheduler, 0.03).resume(Training(ForeignScheduler, 0.1))
    with pytest.raises(UsageError, match=r"cannot change optimizer.*amsgrad"):
        Training(SCHEDULES["none"], 0.1, amsgrad=True).resume(Training(SCHEDULES["none"], 0.1))
