"""A small DDP script with `torch.compile` and `reknit.State`."""

import os
import time

import torch
import torch.distributed as dist
from marks import mark
from torch import nn

import reknit  # reknit

dist.init_process_group("gloo")
torch.manual_seed(0)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(64, 256), nn.Linear(256, 64)

    def forward(self, x):
        return self.down(nn.functional.gelu(self.up(x)))


net = nn.parallel.DistributedDataParallel(Net())
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    time.sleep(float(os.environ.get("SETUP_SECONDS", "0")))  # For example, a download.
model = torch.compile(net)
optimizer = torch.optim.AdamW(model.parameters())
steps = range(1, 10**6)
steps = reknit.State(model=model, optimizer=optimizer).loop(steps)  # reknit
for step in steps:
    x = torch.randn(32, 64)
    nn.functional.mse_loss(model(x), x.flip(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.1)  # This stands for a GPU's work.
    if dist.get_rank() == 0:
        mark("step", step)
