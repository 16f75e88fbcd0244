"""A training script that uses a DataLoader with worker processes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Sampler

from support.worker.declaration import declare

SAMPLES = 150


class Noisy(Dataset[Any]):
    """A dataset that adds random noise to each sample.

    Loader processes append their pids to the file `note`.
    """

    def __init__(self, note: Path) -> None:
        self.note, self.owner = note, os.getpid()

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, sample: int) -> Any:
        row = torch.full((4,), sample / SAMPLES)
        if os.getpid() != self.owner:
            with self.note.open("a") as note:
                note.write(f"{os.getpid()}\n")
        return row + 0.1 * torch.rand(4), row.sum().reshape(1)


class InconsistentSampler(Sampler[int]):
    """A sampler that reverses its order from the second epoch on if `lies` is set."""

    def __init__(self, *, lies: bool) -> None:
        self.epoch, self.lies = 0, lies

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        order = list(range(SAMPLES))
        return reversed(order) if self.lies and self.epoch else iter(order)

    def __len__(self) -> int:
        return SAMPLES


def train(
    ring: Any,
    gate: Any,
    processes: int = 0,
    start_method: str | None = None,
    lies: str = "",
    **_: Any,
) -> dict[str, Any]:
    """Train briefly, and return the weight sums and the last loss."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
    declare(ring, model=model, optimizer=optimizer)
    data = Noisy(gate.directory / f"{ring.id}.loaders")
    sampler = (
        InconsistentSampler(lies=ring.id == lies)
        if lies
        else DistributedSampler(data, num_replicas=4, rank=0)
    )
    loader = DataLoader(
        data,
        batch_size=5,
        sampler=sampler,
        num_workers=processes,
        multiprocessing_context=start_method,
    )
    for step in ring.steps(loader, slots=4, epochs=2, seed=1):
        for number, (x, y) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            step.backward(F.mse_loss(model(x), y))
        optimizer.step()
    return {
        "weights": [p.detach().double().sum().item().hex() for p in model.parameters()],
        "loss": step.loss,
    }
