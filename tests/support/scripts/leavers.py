"""A training script whose workers break out of the loop at steps that the test chooses."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import torch
import torch.nn.functional as F
import xxhash
from torch.utils.data import TensorDataset

import reknit
from support.worker_group import Gate


def digest(model: torch.nn.Module) -> str:
    """Return a digest of all parameters and buffers."""
    return xxhash.xxh3_64_hexdigest(
        b"".join(t.numpy().tobytes() for t in model.state_dict().values())
    )


def train(
    gate: Gate, *, leaves: Mapping[str, int], pause: float = 0.0, epochs: int = 4, **_other: Any
) -> Any:
    """Train with 5 steps per epoch.

    Each worker in `leaves` breaks out of the loop after the given step.

    Returns:
        The last step, the model's digest, and whether the worker is the main process. The step is
        -1 if the worker exited without running the code after the loop.
    """
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(40, 4), torch.randn(40, 1))
    model = torch.nn.Sequential(
        torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    try:
        state = reknit.State(model=model, optimizer=optimizer)
        with reknit.join(state) as ring:
            for step in ring.steps(data, micro_batch=2, slots=4, epochs=epochs, seed=1):
                for number, (x, y) in enumerate(step):
                    gate.hold_if_requested(step.index, number)
                    step.backward(F.mse_loss(model(x), y))
                optimizer.step()
                time.sleep(pause)
                if step.index == leaves.get(ring.id):
                    break
            return step.index, digest(model), ring.is_main_process
    except SystemExit:
        return -1, digest(model), ring.is_main_process
