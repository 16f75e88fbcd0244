"""A training script that uses one GPU per worker."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from support.cases import sha


def train(ring: Any, gate: Any, *, gpus: int = 1, **_: Any) -> dict[str, Any]:
    """Train, and return a hash of the weights after each step. The last digit of the worker's name selects the GPU."""
    device = torch.device("cuda", int(ring.id[-1]) % gpus if ring.id[-1].isdigit() else 0)
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(96, 8), torch.randn(96, 1))
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 1)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    ring.track(model=model, optimizer=optimizer)
    trail = {}
    for step in ring.steps(data, micro_batch=4, slots=6, epochs=4, seed=0):
        for number, (x, y) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            step.backward(nn.functional.mse_loss(model(x.to(device)), y.to(device)))
        optimizer.step()
        trail[str(step.index)] = sha([{name: value.cpu() for name, value in model.state_dict().items()}])
    return {"trail": trail, "final": trail[str(step.index)]}
