"""A script whose training depends on plain values that change between steps."""

from __future__ import annotations

import time
from typing import Any

import torch
import torch.nn.functional as F

from support.scripts.passes import ROWS, net
from support.worker.declaration import declare

STEPS = 48


def train(ring: Any, gate: Any, pace: float = 0.0, **_: Any) -> list[Any]:
    """Train, and return the tracked values and the sums of the weights."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    values = declare(
        ring, model=model, optimizer=optimizer, begun=0, scale=1.0, losses=[], weights=torch.ones(2)
    )
    for step in ring.steps(ROWS, micro_batch=8, slots=4, steps=STEPS, seed=3):
        values.begun += 1  # The state that a joining worker receives already includes this.
        for number, (x, y) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            time.sleep(pace)
            step.backward(
                F.cross_entropy(model(x), y) * values.scale * values.weights[values.begun % 2]
            )
        optimizer.step()
        values.scale *= 0.98
        values.losses.append(step.loss)
        values.weights[step.index % 2] += 0.05
    sums = [float(parameter.detach().double().sum()) for parameter in model.parameters()]
    return [values.begun, [number.hex() for number in (values.scale, *values.losses, *sums)]]


def train_with_untracked_decay(ring: Any, gate: Any, pace: float = 0.0, **_: Any) -> None:
    """Train with a learning rate that a joining worker gets wrong."""
    model, forgotten_decay = net(), 1.0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    declare(ring, model=model, optimizer=optimizer)
    for step in ring.steps(ROWS, micro_batch=8, slots=4, steps=100_000, seed=3):
        for number, (x, y) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            time.sleep(pace)
            step.backward(F.cross_entropy(model(x), y))
        forgotten_decay *= 0.999
        optimizer.param_groups[0]["lr"] = 0.1 * forgotten_decay
        optimizer.step()


def train_with_changed_dropout(ring: Any, gate: Any, pace: float = 0.0, **_: Any) -> None:
    """Change a module attribute in one step, which a worker that joins later does not repeat."""
    model = torch.nn.Sequential(torch.nn.Dropout(0.0), net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    declare(ring, model=model, optimizer=optimizer)
    for step in ring.steps(ROWS, micro_batch=8, slots=4, steps=100_000, seed=3):
        for number, (x, y) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            time.sleep(pace)
            step.backward(F.cross_entropy(model(x), y))
        optimizer.step()
        if step.index == 2:
            model[0].p = 0.5
