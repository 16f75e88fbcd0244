"""Rank 0 enters the debugger at step BREAK_AT while the other ranks wait."""
import os
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from weight_summary import result

BREAK_AT = int(os.environ.get("BREAK_AT", -1))
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
features = torch.randn(960, 16)
data = TensorDataset(features, features[:, :4].argmax(1))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=8, sampler=sampler)
model = DDP(nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
step = 0
for epoch in range(3):
    sampler.set_epoch(epoch)
    for x, y in loader:
        loss = F.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        if step == BREAK_AT:
            dist.breakpoint(rank=0)
if rank == 0:
    print(f"{result(model.module)} steps={step}\n", end="")  # One write, because other processes share the terminal.
dist.destroy_process_group()
