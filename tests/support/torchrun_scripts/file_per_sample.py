"""DataLoader workers read one file per sample. With DAMAGED=1, one file is truncated."""
import os
import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, Dataset, DistributedSampler
from weight_summary import result

class Files(Dataset):
    def __init__(self, folder):
        self.paths = [f"{folder}/{name}" for name in sorted(os.listdir(folder))]

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, i):
        try:
            row = np.load(self.paths[i])
        except (OSError, ValueError, EOFError) as error:
            raise OSError(f"cannot read {self.paths[i]}") from error
        return torch.from_numpy(row), int(row[:4].argmax())

OUT = os.environ.get("OUT", "out")
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
if rank == 0 and not os.path.isdir(f"{OUT}/rows"):
    os.makedirs(f"{OUT}/rows")
    for i, row in enumerate(np.random.default_rng(0).standard_normal((960, 16), dtype=np.float32)):
        np.save(f"{OUT}/rows/{i:04d}.npy", row)
    if os.environ.get("DAMAGED"):
        os.truncate(f"{OUT}/rows/0700.npy", 140)
dist.barrier()
data = Files(f"{OUT}/rows")
sampler = DistributedSampler(data, shuffle=False)
loader = DataLoader(data, batch_size=8, sampler=sampler, num_workers=1, multiprocessing_context="fork")
model = DDP(nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
for epoch in range(3):
    sampler.set_epoch(epoch)
    for x, y in loader:
        loss = F.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
if rank == 0:
    print(result(model.module), f"files={len(data)}")
dist.destroy_process_group()
