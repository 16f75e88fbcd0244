"""A training script for an IterableDataset, which shards files of different lengths with
`get_worker_info`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from support.worker.declaration import declare

LENGTHS = (83, 61, 90, 77, 8)


class Rows:
    """A stateful iterator over the rows of several files."""

    def __init__(self, files: range, epoch: int) -> None:
        self.at, self.files, self.epoch = 0, files, epoch

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        rows = [(file, row) for file in self.files for row in range(LENGTHS[file])]
        if self.at == len(rows):
            raise StopIteration
        file, row = rows[self.at]
        self.at += 1
        return torch.tensor([file, row / 90, self.epoch]) + 0.1 * torch.rand(3), torch.tensor(
            [float(row % 2)]
        )

    def state_dict(self) -> dict[str, int]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.at = state["at"]


class Files(IterableDataset[Any]):
    """An iterable dataset that assigns whole files to loader processes."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[Any]:
        info = get_worker_info()
        first, every = (info.id, info.num_workers) if info is not None else (0, 1)
        return iter(Rows(range(first, len(LENGTHS), every), self.epoch))


def train(ring: Any, gate: Any, processes: int = 0, **_: Any) -> dict[str, Any]:
    """Train briefly, and return the weight sums and the step at which the last epoch ended."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
    declare(ring, model=model, optimizer=optimizer)
    loader = DataLoader(Files(), batch_size=4, num_workers=processes)
    ends = []
    for step in ring.steps(loader, slots=4, epochs=2, seed=1):
        for number, (x, y) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            step.backward(F.mse_loss(model(x), y))
            step.log(rows=(len(x), 1))
        optimizer.step()
        if step.ends_epoch:
            ends.append([step.index, step.epoch])
    return {
        "weights": [p.detach().double().sum().item().hex() for p in model.parameters()],
        "ends": ends[-1:],
    }
