"""All ranks save with torch.distributed.checkpoint after each epoch."""
import glob, os
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from weight_summary import result

def state():
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments}

def complete():
    return sorted(os.path.dirname(name) for name in glob.glob(f"{OUT}/epoch-*/.metadata"))

OUT = os.environ.get("OUT", "out")
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
features = torch.randn(960, 16)
data = TensorDataset(features, features[:, :4].argmax(1))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=8, sampler=sampler)
model = DDP(nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
for epoch in range(4):
    sampler.set_epoch(epoch)
    for x, y in loader:
        loss = F.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    dcp.save(state(), checkpoint_id=f"{OUT}/epoch-{epoch}")
if rank == 0:
    live = model.module.state_dict()
    back = {"model": {name: torch.zeros_like(value) for name, value in live.items()}}
    dcp.load(back, checkpoint_id=complete()[-1], no_dist=True)
    same = all(torch.equal(value, back["model"][name]) for name, value in live.items())
    print(result(model.module), f"complete={len(complete())} latest_is_final={same}")
dist.destroy_process_group()
