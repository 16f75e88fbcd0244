"""FSDP2 and AdamW, with uneven shards, tied weights, and tensors that have fewer rows than the job has ranks.

Rank 0 saves the full tensors before the first and after the last step. MESHES=1 shards one layer with HSDP, and one
with FSDP2 on top of tensor parallelism.
"""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

import reknit
from rank_probes import assert_shard_is_located_on


def save_full_tensors(name):
    def full(tensors):
        return {key: one.full_tensor() if isinstance(one, DTensor) else one for key, one in tensors.items()}

    moments = {str(number): full(values) for number, values in optimizer.state_dict()["state"].items()}
    tensors = {"model": full(model.state_dict()), "moments": moments}
    if rank == 0:
        torch.save(tensors, f"{name}-{ranks}.pt")


dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.manual_seed(ranks)
model = nn.Sequential(nn.Embedding(5, 2), nn.Linear(2, 100), nn.Linear(100, 2), nn.Linear(2, 5, bias=False))
model[3].weight = model[0].weight
if os.environ.get("MESHES"):
    mesh = init_device_mesh("cpu", (ranks // 2, 2), mesh_dim_names=("dp", "tp"))
    parallelize_module(model[1], mesh["tp"], ColwiseParallel(output_layouts=Replicate()))
    fully_shard(model[1], mesh=mesh["dp"])
    fully_shard(model[2], mesh=init_device_mesh("cpu", (2, ranks // 2), mesh_dim_names=("replicate", "shard")))
fully_shard(model)
for parameter in model.parameters():
    assert_shard_is_located_on(rank, parameter)
optimizer = torch.optim.AdamW(model.parameters(), 0.1)
is_first = True
for step in reknit.State(model=model, optimizer=optimizer).loop(range(int(os.environ["STEPS"]))):
    if is_first:
        save_full_tensors("first")
        is_first = False
    tokens = torch.arange(5)
    nn.functional.cross_entropy(model(tokens), tokens.roll(step + rank // 2)).backward()
    optimizer.step()
    optimizer.zero_grad()
save_full_tensors("last")
dist.barrier()
dist.destroy_process_group()
