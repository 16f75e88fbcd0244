"""The tiny model and the data of the soak test."""

from __future__ import annotations

import hashlib

import torch
from soak_records import NODES, SAMPLES
from torch import nn
from torch.utils.data import TensorDataset


def build() -> tuple[TensorDataset, nn.Module, torch.optim.Optimizer]:
    """Return a dataset of (input, target, index), a model with dropout, and an optimizer."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(SAMPLES, 8), torch.randn(SAMPLES, 2), torch.arange(SAMPLES))
    model = nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Dropout(0.2), nn.Linear(64, 2))
    return data, model, torch.optim.Adam(model.parameters(), lr=1e-3)


def seed_dropout(step: int, rank: int) -> None:
    """Seed a rank's global generator before the first step at a new world size."""
    torch.manual_seed(step * NODES + rank)


def digest(model: nn.Module) -> str:
    """Return a hash of a model's weights."""
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    return hashlib.sha256(weights).hexdigest()[:16]
