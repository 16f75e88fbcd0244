"""Trains a model whose BatchNorm statistics and optimizer state differ between ranks.

One layer is sharded by columns. With EXPERTS, each rank has a layer of its own instead.
"""

import os

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard

import reknit

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(0)
sharded = fully_shard(nn.Linear(4, 4, bias=False), shard_placement_fn=lambda _: Shard(1))
replicated = nn.parallel.DistributedDataParallel(nn.BatchNorm1d(4))
torch.manual_seed(1 + rank)
model = nn.Sequential(sharded, replicated)
if os.environ["EXPERTS"]:
    model = nn.Sequential(replicated, nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
state = reknit.State(model=model, optimizer=optimizer)
for _ in state.loop(range(3)):
    model(torch.randn(8, 4)).exp().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    optimizer.state[replicated.module.bias]["owner"] = torch.tensor(rank)

weights = model.state_dict()
if not os.environ["EXPERTS"]:
    weights["0.weight"] = weights["0.weight"].full_tensor()
torch.save(weights, f"weights-{rank}.pt")
torch.distributed.destroy_process_group()
