"""Trains in either mode until it is stopped, and logs the end of each step.

The file `hang-<pid>` blocks a process.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import reknit

# A ring keeps training while a worker starts, so longer steps leave that worker more CPU time.
STEP_SECONDS = 0.1 if sys.argv[1] == "ring" else 0.05
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)


def compute() -> None:
    time.sleep(STEP_SECONDS)
    while Path(f"hang-{os.getpid()}").exists():
        time.sleep(1)


def log(step: int, size: int) -> None:
    with Path("steps.jsonl").open("a") as file:
        file.write(
            json.dumps({"step": step, "time": time.time(), "pid": os.getpid(), "size": size}) + "\n"
        )


if sys.argv[1] == "ring":
    data = torch.utils.data.TensorDataset(torch.ones(100_000, 4))
    with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
        for step in ring.steps(data, micro_batch=1, slots=2, epochs=1):
            compute()
            count = 0
            for (x,) in step:
                step.backward(model(x).square().mean())
                count += 1
            optimizer.step()
            log(step.index, 2 // count if count else 0)
else:
    dist.init_process_group("gloo")
    ddp = torch.nn.parallel.DistributedDataParallel(model)
    for index in reknit.State(model=ddp, optimizer=optimizer, snapshot_every=25).loop(
        range(100_000)
    ):
        compute()
        optimizer.zero_grad()
        ddp(torch.ones(1, 4)).square().mean().backward()
        optimizer.step()
        log(index, dist.get_world_size())
