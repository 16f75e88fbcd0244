"""A resume reports the hyperparameters that the script has changed, and not those that training has
changed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler

from reknit.worker.state.checks.restore_check import ScriptChanges
from reknit.worker.state.checks.verdict import Condition
from reknit.worker.state.items.items import Items

SCHEDULES: dict[str, Callable[[Any], Callable[[], object]]] = {
    "constant": lambda _: lambda: None,
    "warmup": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: step / 10).step,
    "one cycle": lambda optimizer: (
        lr_scheduler.OneCycleLR(optimizer, 25 * optimizer.defaults["lr"], 20).step
    ),
    "loop": lambda optimizer: (
        lambda: optimizer.param_groups[0].update(lr=optimizer.param_groups[0]["lr"] / 3)
    ),
}


class Run:
    def __init__(self, schedule: str = "constant", head_rate: float = 0.5, **options: Any) -> None:
        self.model = torch.nn.Linear(1, 1)
        groups: Any = [
            {"params": [self.model.weight]},
            {"params": [self.model.bias], "lr": head_rate},
        ]
        self.optimizer = torch.optim.AdamW(groups, **options)
        self.schedule = SCHEDULES[schedule](self.optimizer)
        self.items = Items({"optimizer": self.optimizer})
        self.messages: list[str] = []
        self.conditions: set[Condition] = set()
        self.changes = ScriptChanges(0, self.messages.append, self.conditions.add)

    def resume(self, earlier: Run) -> Run:
        self.optimizer.load_state_dict(earlier.optimizer.state_dict())
        self.changes.optimizers_restored(self.items, earlier.changes.record(earlier.items, {}))
        return self

    def train(self) -> Run:
        for _ in range(3):
            self.model(torch.ones(1)).backward()
            self.optimizer.step()
            self.schedule()
            self.changes.step_completed(self.items)
        return self


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_only_a_change_of_the_script_is_reported(schedule: str) -> None:
    first = Run(schedule, lr=0.01).train()
    assert not Run(schedule, lr=0.01).resume(first).train().messages
    [message] = Run(schedule, lr=0.02).resume(first).train().messages
    assert message.startswith("warning: the script has changed lr of optimizer from 0.01 to 0.02")


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_own_checkpoint_of_the_script_is_no_change(schedule: str) -> None:
    first = Run(schedule).train()
    second = Run(schedule)
    second.optimizer.load_state_dict(first.optimizer.state_dict())
    second.items = Items({"optimizer": second.optimizer})
    assert not second.resume(first).train().messages


def test_other_options_and_groups_are_compared() -> None:
    betas, rate = (
        Run(head_rate=0.1, betas=(0.9, 0.95), lr=torch.tensor(0.001))
        .resume(Run().train())
        .train()
        .messages
    )
    assert "from (0.9, 0.999) to (0.9, 0.95)" in betas
    assert "(parameter group 1) from 0.5 to 0.1" in rate


def test_warning_repeats_until_the_script_applies_the_value() -> None:
    second = Run(lr=0.02).resume(Run().train()).train()
    assert Run(lr=0.02).resume(second).train().messages == second.messages
    third = Run(lr=0.02).resume(second)
    third.optimizer.param_groups[0]["lr"] = 0.02
    [message] = third.train().messages
    assert "warning" not in message
    assert (second.conditions, third.conditions) == (set(), {Condition.HYPERPARAMETERS})
    assert not Run(lr=0.02).resume(third).train().messages


def test_optimizer_of_a_later_stage_is_no_change() -> None:
    first = Run().train()
    first.items.assign("optimizer", Run(lr=0.02).optimizer, in_loop=True)
    assert not Run().resume(first).train().messages
    second = Run().resume(first)
    second.items.assign("optimizer", Run(lr=0.02).optimizer, in_loop=False)
    assert not second.train().messages
