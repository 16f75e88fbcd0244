"""Small models and helpers for testing state transfer."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from reknit.checkpoint.ring_format import Layout
from reknit.worker.ring.replica.serialization import load
from reknit.worker.ring.replica.tracked import Tracked
from support.worker.flat_state import copy_out, describe


def send(donor: Tracked, receiver: Tracked) -> Layout:
    """Transfer the donor's state to the receiver through the wire format."""
    layout = describe(donor)
    memory = bytearray(b"\xaa" * layout.total)
    copy_out(donor, layout, memory)
    load(receiver, Layout.decode(layout.encode()), bytes(memory))
    return layout


def flat(tracked: Tracked) -> tuple[Layout, bytes]:
    layout = describe(tracked)
    memory = bytearray(b"\x55" * layout.total)
    copy_out(tracked, layout, memory)
    return layout, bytes(memory)


def small(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2))


def train(model: nn.Module, optimizer: Any, steps: int, *more: Any, seed: int = 0) -> None:
    for step in range(steps):
        torch.manual_seed(1000 * seed + step)

        x = torch.linspace(-1, 1, 18).view(6, 3) + step

        def closure(x: torch.Tensor = x) -> torch.Tensor:
            optimizer.zero_grad()
            loss = model(x).pow(2).mean()
            loss.backward()
            return loss

        optimizer.step(closure)
        for other in more:
            other.step()


def two_groups(model: nn.Module, **options: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(
        [
            {"params": model[0].parameters(), "lr": 0.05, "weight_decay": 0.1},
            {"params": [*model[1].parameters(), *model[3].parameters()]},
        ],
        lr=0.01,
        **options,
    )
