"""Training with `reknit.State` that logs each step in the format of `support.runs.step_notes`.

The only argument is the directory for the logs. The steps are slow until that directory contains the file `go`, which
leaves a test two minutes of training in which to interrupt the job.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import reknit

STEPS, SLOTS = 240, 8

directory = Path(sys.argv[1])
torch.set_num_threads(1)
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
data = torch.randn(STEPS, SLOTS, 4, 16)
model = DistributedDataParallel(nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.2), nn.Linear(64, 16)))
optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
torch.manual_seed(1 + rank)

state = reknit.State(model=model, optimizer=optimizer)
with (directory / f"{os.uname().nodename}-{os.getpid()}.jsonl").open("a", buffering=1) as log:
    for step in state.loop(range(STEPS)):
        if not (directory / "go").exists():
            time.sleep(0.5)
        micro_batches = data[step, rank::size]
        optimizer.zero_grad()
        nn.functional.mse_loss(model(micro_batches), micro_batches).backward()
        optimizer.step()
        weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
        record = {
            "step": step,
            "generation": int(os.environ["TORCHELASTIC_RESTART_COUNT"]),
            "time": time.time(),
            "pid": os.getpid(),
            "worker": f"{os.uname().nodename}-process-{os.getpid()}",  # The ranks of each attempt have new names.
            "slots": len(micro_batches),
            "digest": hashlib.sha256(weights).hexdigest(),
        }
        log.write(json.dumps(record) + "\n")
dist.destroy_process_group()
