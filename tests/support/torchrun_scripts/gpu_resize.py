"""Trains with DDP and FSDP2 on GPUs. Apart from rounding, the result does not depend on the world size."""
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler
from gpu_common import LOCAL_RANK, WITH_REKNIT, fault, report

def network():
    return nn.Sequential(nn.Linear(8, 5), nn.Tanh(), nn.Linear(5, 2)).double().cuda()

torch.cuda.set_device(LOCAL_RANK)
dist.init_process_group("nccl")
torch.manual_seed(0)
replicated, sharded = nn.parallel.DistributedDataParallel(network()), fully_shard(network())
optimizer = torch.optim.AdamW([{"params": model.parameters()} for model in (replicated, sharded)], 0.01)
data = torch.randn(36, 8, dtype=torch.float64)
sampler = DistributedSampler(data)

epochs, batches = range(2), DataLoader(data, 6 // dist.get_world_size(), sampler=sampler, pin_memory=True)
if WITH_REKNIT:
    import reknit
    state = reknit.State(replicated=replicated, sharded=sharded, optimizer=optimizer, snapshot_every=1)
    epochs, batches = state.loop(epochs), state.loop(batches)
for epoch in epochs:
    sampler.set_epoch(epoch)
    scale = torch.rand(())  # All ranks have the same seed, so they draw the same scale and the same noise.
    for batch in batches:
        inputs = batch.cuda(non_blocking=True) + scale * torch.randn(8, device="cuda")
        optimizer.zero_grad()
        for model in (replicated, sharded):
            (model(inputs) - inputs[:, :2]).square().mean().backward()
        optimizer.step()
        fault(int(next(iter(optimizer.state.values()))["step"]) - 1)

weights = [*replicated.parameters(), *(one.full_tensor() for one in sharded.parameters())]
report("RESULT", nn.utils.parameters_to_vector(weights).tolist())
dist.destroy_process_group()
