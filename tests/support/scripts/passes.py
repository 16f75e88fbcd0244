"""A training script that iterates over the micro-batches of each step several times."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import reknit

X = torch.randn(96, 8, generator=torch.Generator().manual_seed(1))
Y = (X.sum(1) > 0).long()
ROWS = TensorDataset(X, Y)


def net() -> nn.Module:
    """Return a small model with fixed initial weights."""
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 2))


def backward(step: Any, model: nn.Module, batch: Any) -> None:
    """Backpropagate a micro-batch."""
    step.backward(F.cross_entropy(model(batch[0]), batch[1]))


def lbfgs(gate: Any, **_: Any) -> list[str]:
    """Train with L-BFGS, whose closure iterates over a step several times, and return the
    losses.
    """
    model = net()
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=6, line_search_fn="strong_wolfe")
    losses = []
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        for step in ring.steps(ROWS, micro_batch=24, slots=4, epochs=5):

            def closure(step: Any = step) -> torch.Tensor:
                optimizer.zero_grad()
                for number, batch in enumerate(step):
                    if gate is not None and not step.complete:
                        gate.hold_if_requested(step.index, number)
                    backward(step, model, batch)
                return torch.tensor(step.loss)

            optimizer.step(closure)
            losses.append(float(step.loss).hex())
    return losses
