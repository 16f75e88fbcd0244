"""A small training in this process, with a loss that the test gives."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

import reknit
from support.scripts.passes import X, Y, net

Loss = Callable[[nn.Module, Any, int], torch.Tensor | None]


def run(loss_of: Loss, data: Any = None) -> None:
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    rows = TensorDataset(X, Y, torch.arange(len(X))) if data is None else data
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        for step in ring.steps(rows, micro_batch=8, slots=4, epochs=6, seed=0):
            for number, batch in enumerate(step):
                loss = loss_of(model, batch, number)
                if loss is not None:
                    step.backward(loss)
            optimizer.step()
