"""A run that goes on longer than it was made for has the rates of one that was that long from the beginning."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest
import torch
from torch.optim import lr_scheduler as lr

from reknit.runtime.errors import CheckpointError
from reknit.worker.state.serialization import load
from reknit.worker.state.tracked import Tracked
from reknit.worker.training.checkpoint.extend_lr_schedule import Schedules
from support.worker.flat_state import copy_out, describe

Make = Callable[[torch.optim.Optimizer, int], Any]

SCHEDULES: dict[str, Make] = {
    "one cycle": lambda o, n: lr.OneCycleLR(o, max_lr=0.1, total_steps=n),
    "cosine": lambda o, n: lr.CosineAnnealingLR(o, T_max=n),
    "linear": lambda o, n: lr.LinearLR(o, 1.0, 0.1, total_iters=n),
    "warm-up": lambda o, n: lr.SequentialLR(
        o, [lr.LinearLR(o, 0.1, total_iters=3), lr.CosineAnnealingLR(o, n - 3)], [3]
    ),
    "lambda": lambda o, n: lr.LambdaLR(o, lambda step: 1 - step / (n + 1)),
    "steps": lambda o, n: lr.MultiStepLR(o, [n // 2, 3 * n // 4]),
}


def made(make: Make, steps: int) -> tuple[Tracked, torch.optim.Optimizer, Any]:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    schedule = make(optimizer, steps)
    return Tracked(model=model, optimizer=optimizer, schedule=schedule), optimizer, schedule


def train(optimizer: torch.optim.Optimizer, schedule: Any, steps: int) -> list[Sequence[float]]:
    rates = []
    for _ in range(steps):
        group = optimizer.param_groups[0]
        rates.append((group["lr"], group["momentum"]))
        optimizer.step()
        schedule.step()
    return rates


@pytest.mark.parametrize("kind", SCHEDULES)
def test_more_epochs_have_the_rates_of_a_run_that_was_that_long(kind: str) -> None:
    whole = train(*made(SCHEDULES[kind], 24)[1:], 24)
    tracked, optimizer, schedule = made(SCHEDULES[kind], 12)
    train(optimizer, schedule, 12)
    layout = describe(tracked)
    memory = memoryview(bytearray(layout.total))
    copy_out(tracked, layout, memory)

    longer, optimizer, schedule = made(SCHEDULES[kind], 24)
    schedules = Schedules(longer)
    load(longer, layout, memory)
    schedules.lengthen()
    assert np.allclose(train(optimizer, schedule, 12), whole[12:], rtol=1e-6)


def test_smaller_batches_are_more_steps_of_a_schedule_by_steps() -> None:
    whole = train(*made(SCHEDULES["cosine"], 48)[1:], 48)
    tracked, optimizer, schedule = made(SCHEDULES["cosine"], 12)
    train(optimizer, schedule, 12)
    layout = describe(tracked)
    memory = memoryview(bytearray(layout.total))
    copy_out(tracked, layout, memory)
    longer, optimizer, schedule = made(SCHEDULES["cosine"], 48)
    schedules = Schedules(longer)
    load(longer, layout, memory)
    schedules.lengthen(12, 24)
    assert np.allclose(train(optimizer, schedule, 24), whole[24:], rtol=1e-6)


def test_one_that_is_too_short_is_named() -> None:
    tracked, optimizer, schedule = made(SCHEDULES["one cycle"], 12)
    train(optimizer, schedule, 12)
    layout = describe(tracked)
    memory = memoryview(bytearray(layout.total))
    copy_out(tracked, layout, memory)
    shorter, _, _ = made(SCHEDULES["one cycle"], 6)
    schedules = Schedules(shorter)
    load(shorter, layout, memory)
    with pytest.raises(CheckpointError, match=r"schedule \(OneCycleLR\) ends before"):
        schedules.lengthen()
