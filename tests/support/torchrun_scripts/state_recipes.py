"""Runs the loop in the variable CODE. With KILL_AT, rank 1 kills itself once, in that step."""
import hashlib, itertools, os, uuid
from pathlib import Path
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
import reknit
from fault_injection import kill_if_requested

class Tracker:
    def __init__(self, run_id):
        self.file = Path(f"tracker-{run_id}")

    def log(self, values, step):
        with self.file.open("a") as file:
            print(step, file=file)

def get_batch():
    return dataset[torch.randint(len(dataset), (8,))]

def train_step(batch):
    optimizer.zero_grad()
    loss = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    kill_if_requested()
    return loss.item()

dist.init_process_group("gloo")
torch.manual_seed(0)
dataset, max_steps, open_tracker, average = torch.randn(80, 4), 21, Tracker, nn.Identity()
sampler = DistributedSampler(dataset)
records = dataset[dist.get_rank() :: dist.get_world_size()]
loader = DataLoader(dataset, batch_size=8, sampler=sampler)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1)))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
torch.manual_seed(1 + dist.get_rank())
exec(os.environ["CODE"])
if dist.get_rank() == 0:
    weights = b"".join(p.detach().numpy().tobytes() for p in (*model.parameters(), *average.parameters()))
    print("RESULT", hashlib.sha256(weights).hexdigest()[:16], flush=True)
dist.barrier()
dist.destroy_process_group()
