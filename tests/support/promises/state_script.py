"""A DDP script that declares its state with `reknit.State` and saves no checkpoint of its own.

With WITHOUT_STATE in the environment, it is a plain DDP script. The model is assigned after `State`
is created.
"""

import os

import torch
import torch.distributed as dist
from rank_faults import report, step_completed
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from workload import build

import reknit

dist.init_process_group("gloo")
data, module, optimizer = build()
model = DistributedDataParallel(module)
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=16, sampler=sampler)
torch.manual_seed(dist.get_rank())

if os.environ.get("WITHOUT_STATE"):
    loop = iter
else:
    state = reknit.State(optimizer=optimizer, snapshot_every=1)
    state.model, loop = model, state.loop
for epoch in loop(range(3)):
    sampler.set_epoch(epoch)
    for inputs, targets in loop(loader):
        optimizer.zero_grad()
        functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        step_completed()

report(module)
dist.destroy_process_group()
