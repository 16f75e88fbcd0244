"""A training script whose State has objects besides the model and the optimizer."""

from __future__ import annotations

import os
import time
from typing import Any

import torch
import torch.nn.functional as F

from support.scripts.passes import ROWS, net
from support.worker.declaration import declare


class Average:
    """A moving average of the weights, next to values that differ between processes."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.values: dict[str, Any] = {
            "weights": [weight.detach().clone() for weight in model.parameters()],
            "pid": os.getpid(),
            "seconds": torch.tensor(time.process_time()),
            "per class": torch.zeros(2),
        }

    def update(self, model: torch.nn.Module, rate: float) -> None:
        for average, weight in zip(self.values["weights"], model.parameters(), strict=True):
            average.lerp_(weight.detach(), rate)
        self.values["seconds"] = torch.tensor(time.process_time())
        self.values["per class"] += os.getpid()

    def state_dict(self) -> dict[str, Any]:
        return self.values

    def load_state_dict(self, values: dict[str, Any]) -> None:
        self.values = values


def train(ring: Any, gate: Any, mistake: str = "", rate: float = 0.1, **_: Any) -> list[float]:
    """Train, and return the sums of the averaged weights."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1000)
    average = Average(model)
    declare(ring, model=model, optimizer=optimizer, scheduler=scheduler, average=average)
    for step in ring.steps(ROWS, micro_batch=8, slots=4, steps=12, seed=0):
        for number, (inputs, labels) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            step.backward(F.cross_entropy(model(inputs), labels))
        optimizer.step()
        if mistake != "scheduler" or ring.is_main_process:
            scheduler.step()
        if mistake != "average" or ring.is_main_process:
            average.update(model, rate)
    return [float(weight.sum()) for weight in average.values["weights"]]
