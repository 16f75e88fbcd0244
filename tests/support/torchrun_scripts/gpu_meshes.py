"""Trains two models on four GPUs: one with HSDP and activation checkpointing, and one with FSDP2 and tensor parallelism."""
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from gpu_common import LOCAL_RANK, WITH_REKNIT, fault, result

def block(width):
    return nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Dropout(0.2), nn.Linear(width, 8))

torch.cuda.set_device(LOCAL_RANK)
dist.init_process_group("nccl")
mesh = dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("outer", "inner"))
torch.manual_seed(0)
hybrid = nn.Sequential(checkpoint_wrapper(block(15)), nn.Linear(8, 1))  # Some shards are uneven, and some are empty.
for module in (hybrid[0], hybrid):
    fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
# The dropout receives a DTensor. In the first such call of a process, torch broadcasts the generator of rank 0.
parallel = parallelize_module(block(12), mesh["inner"], {"0": ColwiseParallel(use_local_output=False), "3": RowwiseParallel()})
fully_shard(parallel, mesh=mesh["outer"])
optimizer = torch.optim.AdamW([{"params": model.parameters()} for model in (hybrid, parallel)], 0.01)

epochs, batches = range(2), range(5)
if WITH_REKNIT:
    import reknit
    state = reknit.State(hybrid=hybrid, parallel=parallel, optimizer=optimizer, snapshot_every=2)
    epochs, batches = state.loop(epochs), state.loop(batches)
for epoch in epochs:
    torch.manual_seed(2 * epoch + mesh["outer"].get_local_rank())
    for batch in batches:
        inputs = torch.randn(4, 8, device="cuda")
        optimizer.zero_grad()
        (hybrid(inputs) - dist.get_rank()).square().mean().backward()
        (parallel(inputs) - inputs).square().mean().backward()
        optimizer.step()
        fault(5 * epoch + batch)

result(hybrid)
result(parallel)
dist.destroy_process_group()
