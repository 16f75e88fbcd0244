"""Two towers train with a contrastive loss whose negatives are gathered from all ranks."""
import os
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from weight_summary import result

def gather(local):
    parts = [torch.empty_like(local) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, local.detach())
    parts[dist.get_rank()] = local  # The local part keeps its gradient.
    return torch.cat(parts)

class Towers(nn.Module):
    def __init__(self):
        super().__init__()
        self.left, self.right = nn.Linear(16, 8), nn.Linear(12, 8)

    def forward(self, a, b):
        return F.normalize(self.left(a)), F.normalize(self.right(b))

OUT = os.environ.get("OUT", "out")
os.makedirs(OUT, exist_ok=True)
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
features = torch.randn(480, 16)
data = TensorDataset(features, features @ torch.randn(16, 12))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=8, sampler=sampler, drop_last=True)
model = DDP(Towers())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
for epoch in range(6):
    sampler.set_epoch(epoch)
    for a, b in loader:
        left, right = model(a, b)
        logits = gather(left) @ gather(right).T / 0.1
        partner = torch.arange(len(logits))
        loss = (F.cross_entropy(logits, partner) + F.cross_entropy(logits.T, partner)) / 2
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    if rank == 0:
        torch.save({"model": model.module.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}, f"{OUT}/last.tmp")
        os.replace(f"{OUT}/last.tmp", f"{OUT}/last.pt")
if rank == 0:
    left, right = model.module(*data[:96])
    print(result(model.module), f"matched={int(((left @ right.T).argmax(1) == torch.arange(96)).sum())}/96")
dist.destroy_process_group()
