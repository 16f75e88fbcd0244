"""An ordinary DDP script that saves a checkpoint after each epoch. It does not import reknit."""

from pathlib import Path

import torch
import torch.distributed as dist
from rank_faults import report, step_completed
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from workload import build

dist.init_process_group("gloo")
data, module, optimizer = build()
model = DistributedDataParallel(module)
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=16, sampler=sampler)

checkpoint, first_epoch = Path("checkpoint.pt"), 0
if checkpoint.exists():
    saved = torch.load(checkpoint)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first_epoch = saved["epoch"] + 1

for epoch in range(first_epoch, 3):
    sampler.set_epoch(epoch)
    torch.manual_seed(100 * epoch + dist.get_rank())
    for inputs, targets in loader:
        optimizer.zero_grad()
        functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        step_completed()
    if dist.get_rank() == 0:
        torch.save(
            {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch},
            checkpoint,
        )
    dist.barrier()

report(module)
dist.destroy_process_group()
