"""A training script whose batch size grows with the gradient noise.

It uses batch norm, dropout and a scheduler.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import reknit
from support.cases import sha
from support.worker.declaration import declare

SLOTS = 4


def train(
    ring: Any, gate: Any, accumulate: Any = None, epochs: int = 5, **_: Any
) -> dict[str, Any]:
    """Train, and return each step's number of rounds, batch size and state hash, keyed by the step
    index.

    Args:
        accumulate: The schedule for `Ring.steps`, with string keys. If None, the gradient noise
            sets the batch size.
    """
    torch.manual_seed(2)
    x = torch.randn(230, 6)
    # An epoch has 15 rounds, and the last round is incomplete.
    data = TensorDataset(x, (x.sum(1) + 2 * torch.randn(230) > 0).long())
    model = nn.Sequential(
        nn.Linear(6, 12), nn.BatchNorm1d(12), nn.Dropout(0.2), nn.ReLU(), nn.Linear(12, 2)
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    values = declare(ring, model=model, optimizer=optimizer, schedule=schedule, trail={})
    grows = (
        {int(k): v for k, v in accumulate.items()}
        if accumulate
        else reknit.GradientNoise(largest=4)
    )
    passed: list[int] = []
    steps = ring.steps(
        data, micro_batch=4, slots=SLOTS, epochs=epochs, seed=1, accumulate=grows, lr_rule="sqrt"
    )
    for step in steps:
        # A worker that joins in the middle of the step must draw the same value.
        drawn = torch.rand(())
        for a, b in step:
            gate.hold_if_requested(step.index, passed.count(step.index))
            passed.append(step.index)
            out = model(a + 0.1 * drawn)
            step.backward(F.cross_entropy(out, b))
            step.log(right=(out.argmax(1) == b).double().mean())
        optimizer.step()
        schedule.step()
        state = [
            model.state_dict(),
            optimizer.state_dict(),
            schedule.state_dict(),
            step.loss,
            step.metrics,
        ]
        values.trail[str(step.index)] = [step.rounds, step.batch, sha(state)]
    return values.trail
