"""Tests that every PyTorch optimizer and scheduler continues identically after its state is
transferred.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as schedulers
from torch.optim.swa_utils import SWALR

from reknit.worker.ring.tracked import Tracked
from support.worker.sent_state import digest, send

OPTIMIZERS = [
    *(
        "ASGD",
        "Adadelta",
        "Adafactor",
        "Adagrad",
        "Adam",
        "AdamW",
        "Adamax",
        "LBFGS",
        "NAdam",
        "RAdam",
        "RMSprop",
    ),
    *("Rprop", "SGD"),
]


class Decay:
    """A callable schedule object, whose attributes LambdaLR saves in its state."""

    def __init__(self) -> None:
        self.by = 0.9

    def __call__(self, epoch: int) -> float:
        return self.by**epoch


SCHEDULERS: dict[str, Callable[[torch.optim.Optimizer], Any]] = {
    "LambdaLR": lambda o: schedulers.LambdaLR(o, lambda e: 0.9**e),
    "LambdaLR of an object": lambda o: schedulers.LambdaLR(o, Decay()),
    "MultiplicativeLR": lambda o: schedulers.MultiplicativeLR(o, lambda _e: 0.9),
    "StepLR": lambda o: schedulers.StepLR(o, 2),
    "MultiStepLR": lambda o: schedulers.MultiStepLR(o, [1, 5]),
    "ConstantLR": schedulers.ConstantLR,
    "LinearLR": schedulers.LinearLR,
    "ExponentialLR": lambda o: schedulers.ExponentialLR(o, 0.9),
    "PolynomialLR": lambda o: schedulers.PolynomialLR(o, 5),
    "CosineAnnealingLR": lambda o: schedulers.CosineAnnealingLR(o, 5),
    "CosineAnnealingWarmRestarts": lambda o: schedulers.CosineAnnealingWarmRestarts(o, 3),
    "OneCycleLR": lambda o: schedulers.OneCycleLR(o, 0.2, total_steps=20),
    "CyclicLR": lambda o: schedulers.CyclicLR(o, 0.1, 0.2),
    "CyclicLR of a function": lambda o: schedulers.CyclicLR(o, 0.1, 0.2, scale_fn=lambda _x: 0.5),
    "SequentialLR": lambda o: schedulers.SequentialLR(
        o, [schedulers.LinearLR(o), schedulers.CosineAnnealingLR(o, 5)], [4]
    ),
    "ChainedScheduler": lambda o: schedulers.ChainedScheduler(
        [schedulers.ConstantLR(o), schedulers.ExponentialLR(o, 0.9)]
    ),
    "ReduceLROnPlateau": lambda o: schedulers.ReduceLROnPlateau(o, patience=1),
    "SWALR": lambda o: SWALR(o, swa_lr=0.05),
}


def transfer(source: dict[str, Any], target: dict[str, Any]) -> None:
    donor, receiver = Tracked(**source), Tracked(**target)
    send(donor, receiver)
    assert digest(donor) == digest(receiver)


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
    for step in range(steps):
        for p in model.parameters():
            p.grad = torch.full_like(p, 0.1 * step - 0.2)
        optimizer.step(lambda: torch.tensor(1.0))


def bits(model: torch.nn.Module) -> list[float]:
    return [value for p in model.parameters() for value in p.detach().flatten().tolist()]


@pytest.mark.parametrize(
    ("name", "tensor_lr"),
    [*((name, False) for name in OPTIMIZERS), *((n, True) for n in ("SGD", "Adam", "AdamW"))],
)
def test_optimizer_continues_identically_after_transfer(name: str, tensor_lr: bool) -> None:
    kind = getattr(torch.optim, name)
    models = [torch.nn.Linear(3, 2) for _ in range(2)]
    pair = [
        (
            m,
            kind(
                [{"params": [m.weight]}, {"params": [m.bias], "lr": 0.05}],
                lr=torch.tensor(0.1) if tensor_lr else 0.1,
            ),
        )
        if name != "LBFGS"
        else (m, kind(m.parameters(), lr=0.1))
        for m in models
    ]
    train(*pair[0], 3)
    transfer(*({"model": m, "optimizer": o} for m, o in pair))
    for model, optimizer in pair:
        train(model, optimizer, 3)
    assert bits(models[0]) == bits(models[1])


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("name", SCHEDULERS)
def test_scheduler_continues_identically_after_transfer(name: str) -> None:
    pair = []
    for _ in range(2):
        model = torch.nn.Linear(3, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        pair.append(
            {"model": model, "optimizer": optimizer, "scheduler": SCHEDULERS[name](optimizer)}
        )

    def rates(objects: dict[str, Any], steps: int) -> list[float]:
        found = []
        for _ in range(steps):
            train(objects["model"], objects["optimizer"], 1)
            objects["scheduler"].step(*([1.0] if name == "ReduceLROnPlateau" else []))
            found.append(objects["optimizer"].param_groups[0]["lr"])
        return found

    rates(pair[0], 3)
    transfer(*pair)
    first, second = rates(pair[0], 6), rates(pair[1], 6)
    assert first == second
    assert len(set(first)) > 1 or name in ("ConstantLR", "SWALR"), (
        "the learning rate must change for this test to be meaningful"
    )
