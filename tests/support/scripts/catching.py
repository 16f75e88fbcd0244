"""A training script that catches errors in a micro-batch and continues with the next
micro-batch.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import nn

from support.scripts.passes import ROWS, net
from support.worker.declaration import declare


def train(ring: Any, _gate: Any, **_: Any) -> list[str]:
    """Train and return the weight sums. Sample 5 always fails, and step 8 always fails on w1."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    declare(ring, model=model, optimizer=optimizer)
    for step in ring.steps(ROWS, micro_batch=8, slots=4, epochs=6, seed=0):
        for x, y in step:
            try:
                if any(torch.equal(row, ROWS[5][0]) for row in x):
                    raise ValueError("sample 5 is damaged")
                if step.index == 8 and ring.id == "w1":
                    raise MemoryError("no memory here")
                step.backward(F.cross_entropy(model(x), y))
            except (ValueError, MemoryError):
                step.skip()
        optimizer.step()
    return [float(p.double().sum()).hex() for p in nn.ModuleList([model]).parameters()]


def count_skipped(ring: Any, *_: Any, **__: Any) -> int:
    """Skip all micro-batches of step 11, which has no redundant computation, and return how many
    were received.
    """
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    declare(ring, model=model, optimizer=optimizer)
    skipped = 0
    for step in ring.steps(
        [ROWS[index] for index in range(32)], micro_batch=8, slots=4, steps=12, seed=0
    ):
        for x, y in step:
            if step.index == 11:
                skipped += 1
                step.skip()
            else:
                step.backward(F.cross_entropy(model(x), y))
        optimizer.step()
    return skipped
