"""A training script that saves a file after each step. The test can block it during the write."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch.utils.data import TensorDataset

from reknit._utils.atomic_file import DurableFile
from support.worker.declaration import declare


def train(ring: Any, gate: Any, path: str, **_: Any) -> list[bool]:
    """Save the step index after each step, and return for each save whether this worker wrote the
    file.
    """
    model = torch.nn.Linear(2, 1)
    declare(ring, model=model)
    wrote = []
    write = DurableFile.write

    def blocking_write(file: DurableFile, data: memoryview | bytes) -> None:
        write(file, data)
        if gate.wanted("writing") and file.written > 1000:
            gate.hold("writing")

    DurableFile.write = blocking_write  # type: ignore[method-assign]
    for step in ring.steps(TensorDataset(torch.ones(8, 2)), micro_batch=2, slots=2, epochs=2):
        for (x,) in step:
            step.backward(model(x).mean())
        wrote.append(
            ring.save(
                {"step": step.index, "much": torch.full((5000,), float(step.index))}, Path(path)
            )
        )
        gate.hold_if_requested(step.index, -1)
    return wrote


def evaluate_and_save(ring: Any, gate: Any, path: str, **_: Any) -> bool:
    """Save after a final evaluation, in which the test can block a worker."""
    model = torch.nn.Linear(2, 1)
    declare(ring, model=model)
    data = TensorDataset(torch.ones(8, 2))
    for step in ring.steps(data, micro_batch=2, slots=2):
        for (x,) in step:
            step.backward(model(x).mean())

    def measure(_batch: Any) -> dict[str, float]:
        gate.hold_if_requested(2, -1)
        return {"score": 1.0}

    return ring.save(ring.evaluate(data, measure, micro_batch=2), path)
