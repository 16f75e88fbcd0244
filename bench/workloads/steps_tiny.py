"""Trains a tiny model indefinitely and logs each step, for benchmarks in which the model does not matter."""

from __future__ import annotations

import sys
import time

import torch
from step_log import StepLog
from torch import nn
from torch.utils.data import TensorDataset

import reknit

SLOTS = 32


def main(directory: str, pause: float = 0.02) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Linear(32, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    rng = torch.Generator().manual_seed(1)
    data = TensorDataset(torch.randn(4096, 32, generator=rng), torch.randn(4096, 8, generator=rng))
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        step_log = StepLog(directory, ring.id)
        for step in ring.steps(data, micro_batch=4, slots=SLOTS, epochs=1_000_000):
            computed = 0
            for x, y in step:
                step.backward(nn.functional.mse_loss(model(x), y))
                computed += 1
            optimizer.step()
            step_log.completed(step.index, step.generation, computed)
            time.sleep(pause)  # Leave CPU time for the processes being measured.


if __name__ == "__main__":
    main(sys.argv[1], *map(float, sys.argv[2:]))
