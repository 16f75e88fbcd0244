"""Trains with DDP in restart mode. The first weight is large enough for the ranks to share it. See README.md."""

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

import reknit

dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(1100, 4), nn.Dropout(0.1), nn.Linear(4, 1)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
torch.manual_seed(1 + dist.get_rank())
output, seconds_per_step = Path(sys.argv[1]), float(sys.argv[2])
history = {}

state = reknit.State(model=model, optimizer=optimizer, seen=0)
for index in state.loop(range(16)):
    inputs = torch.randn(8, 1100)
    optimizer.zero_grad()
    F.mse_loss(model(inputs), inputs[:, :1] + 0.01 * state.seen).backward()
    optimizer.step()
    state.seen += 1
    weights = model.module.state_dict()
    history[index + 1] = {
        name: tensor.flatten()[:: 1 + len(tensor.flatten()) // 8].tolist() for name, tensor in weights.items()
    }
    time.sleep(seconds_per_step)
if dist.get_rank() == 0:
    output.write_text(json.dumps(history))
dist.destroy_process_group()
