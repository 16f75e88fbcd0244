"""A script that trains a small head on a frozen base of 18 MB."""

from __future__ import annotations

import mmap
from typing import Any

import psutil
import torch
from torch import nn

from support.scripts.leavers import digest
from support.worker.declaration import declare

STEPS = 14
SLOTS = 4
TABLE_ROWS = 9 * 4096


class Model(nn.Module):
    """The forward pass reads all of `layer`, and none of `table`."""

    def __init__(self, table_path: str, seed: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(8, 8).requires_grad_(False)
        self.average = nn.Linear(8, 1).requires_grad_(False)
        self.head = nn.Linear(8, 1)
        with open(table_path, "w+b") as file:  # noqa: PTH123
            file.truncate(TABLE_ROWS * 512)
            self.mapping = mmap.mmap(file.fileno(), 0)
        table = torch.frombuffer(self.mapping, dtype=torch.float32).fill_(seed)
        self.table = nn.Parameter(table, requires_grad=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.head(self.layer(inputs))


def train(
    ring: Any,
    gate: Any,
    *,
    steps: int = STEPS,
    table_seed: int = 0,
    changes_base: bool = False,
    flips_at: int | None = None,
    unfreezes_at: int | None = None,
    **_: Any,
) -> dict[str, Any]:
    """Train, and return the final weights, and the steps in which the table was read.

    Args:
        changes_base: Whether to edit a frozen tensor, to unfreeze a layer and to keep an average.
        flips_at: The step after which one bit of the frozen layer flips.
        unfreezes_at: The step after which that layer is unfrozen.
    """
    path = str(gate.directory / f"table-{ring.id}")
    model = Model(path, table_seed)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    declare(ring, model=model, optimizer=optimizer)
    read, computed = [], []
    for step in ring.steps(torch.randn(64, 8), micro_batch=4, slots=SLOTS, steps=steps):
        for number, inputs in enumerate(step):
            gate.hold_if_requested(step.index, number)
            step.backward((model(inputs) - inputs[:, :1]).square().mean())
            computed.append(step.index)
        optimizer.step()

        if any(each.path == path and each.rss for each in psutil.Process().memory_maps()):
            read.append(step.index)
        model.mapping.madvise(mmap.MADV_DONTNEED)  # The next access maps the pages again.
        if changes_base:
            model.average.weight.data.lerp_(model.head.weight.data, 0.5)
            if step.index == 1:
                model.table.data[5] = 7.0
                model.layer.requires_grad_(True)
        if step.index == unfreezes_at:
            model.layer.requires_grad_(True)
        if step.index == flips_at:
            model.layer.weight.data.view(torch.int32)[0, 0] ^= 1 << 22
    return {
        "final": digest(model),
        "read": read,
        "computed": computed,
        "base": list(ring._session.loop.core.state.replica.base),
    }
