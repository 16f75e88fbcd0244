"""A small training run whose loop body is supplied by the test."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

import reknit
from support.scripts.passes import ROWS, backward, net


def train(
    in_step: Callable[[Any, nn.Module, torch.optim.Optimizer], None], **more: Any
) -> nn.Module:
    """Train a small model, calling `in_step` for each step, and return the model."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    state = reknit.State()
    with reknit.join(state) as ring:
        teacher = net().requires_grad_(False)
        state.model, state.optimizer, state.teacher = model, optimizer, teacher
        for step in ring.steps(ROWS, **({"micro_batch": 8, "slots": 4, "epochs": 2} | more)):
            step.teacher = teacher
            in_step(step, model, optimizer)
    return model


def plain(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for batch in step:
        backward(step, model, batch)
    optimizer.step()


def equal(a: nn.Module, b: nn.Module) -> bool:
    return all(torch.equal(p, q) for p, q in zip(a.parameters(), b.parameters(), strict=True))
