"""Rank 0 saves the position of torchdata's StatefulDataLoader every 20 steps."""
import os
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DistributedSampler, TensorDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from weight_summary import result

OUT = os.environ.get("OUT", "out")
os.makedirs(OUT, exist_ok=True)
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
features = torch.randn(960, 16)
data = TensorDataset(features, features[:, :4].argmax(1))
sampler = DistributedSampler(data)
loader = StatefulDataLoader(data, batch_size=8, sampler=sampler)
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
        if step % 20 == 0 and rank == 0:
            torch.save({"model": model.module.state_dict(), "optimizer": optimizer.state_dict(), "loader": loader.state_dict(),
                        "epoch": epoch, "step": step}, f"{OUT}/last.tmp")
            os.replace(f"{OUT}/last.tmp", f"{OUT}/last.pt")
if rank == 0:
    print(result(model.module), f"steps={step}")
dist.destroy_process_group()
