"""The model and data of the ring mode promise tests. This module does not import reknit."""

from __future__ import annotations

import hashlib

import torch
from torch import nn
from torch.utils.data import TensorDataset

SLOTS = 8
MICRO_BATCH = 4
STEPS_PER_EPOCH = 10
SAMPLES = SLOTS * MICRO_BATCH * STEPS_PER_EPOCH
SEED = 3
ENDLESS = 100_000  # More epochs than any test waits for.


def build() -> tuple[TensorDataset, nn.Module, torch.optim.Optimizer]:
    """Return the dataset, a model with dropout, and an optimizer with state."""
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(SAMPLES, 8), torch.randn(SAMPLES, 2))
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Dropout(0.2), nn.Linear(32, 2))
    return data, model, torch.optim.Adam(model.parameters(), lr=1e-3)


def digest(weights: dict[str, torch.Tensor]) -> str:
    """Return a hash of the names and bytes of the tensors in a state dict."""
    hasher = hashlib.sha256()
    for name in sorted(weights):
        hasher.update(name.encode() + weights[name].numpy().tobytes())
    return hasher.hexdigest()[:16]
