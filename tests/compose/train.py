"""A small DDP job that prints a hash of its final weights. Usage: train.py SECONDS_PER_STEP

Each rank waits at step 200 until the file that GATE names exists, if that variable is set.
"""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import reknit

STEPS, BATCH = 300, 24


def report(line):
    os.write(1, f"{line}\n".encode())  # With one write, the lines of two ranks do not mix.


dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(STEPS * BATCH, 16)
targets = inputs.sum(1, keepdim=True)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

state = reknit.State(model=model, optimizer=optimizer)
for count, step in enumerate(state.loop(range(STEPS))):
    rows = slice(step * BATCH + dist.get_rank(), (step + 1) * BATCH, dist.get_world_size())
    torch.nn.functional.mse_loss(model(inputs[rows]), targets[rows]).backward()
    optimizer.step()
    optimizer.zero_grad()
    if count == 0:
        report(f"first step {step}")
    time.sleep(float(sys.argv[1]))
    while step == 200 and not Path(os.environ.get("GATE", ".")).exists():
        time.sleep(0.1)

report(f"weights {hashlib.sha256(model.module.weight.detach().numpy()).hexdigest()}")
dist.destroy_process_group()
