"""Small models and helpers for testing state transfer."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import torch
from torch import nn

from reknit.worker.device.copies import Downloads
from reknit.worker.ring.replica.replica import Replica
from reknit.worker.ring.tracked import Tracked


def replica_of(tracked: Tracked) -> Replica:
    """Return a replica whose committed buffers are the live ones."""
    return Replica(tracked, Mock(buffers=Mock(committed=tracked.buffers())), Downloads(), print)


def pieces_of(tracked: Tracked) -> list[bytes]:
    """Return the messages of a state transfer."""
    pieces: list[bytes] = []
    replica_of(tracked).send_state(lambda piece: pieces.append(bytes(piece)))
    return pieces


def send(donor: Tracked, receiver: Tracked, *, compare: bool = False) -> list[str]:
    """Transfer the donor's state to the receiver through the wire format."""
    pieces = pieces_of(donor)
    differences = replica_of(receiver).load_state(lambda: pieces.pop(0), compare=compare)
    assert not pieces
    return differences


def digest(tracked: Tracked) -> int:
    return replica_of(tracked).state_digest()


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
