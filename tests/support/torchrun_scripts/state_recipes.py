"""Runs each loop of the JSON object LOOPS. With KILL_AT, rank 1 kills itself once in that step of each loop."""
import hashlib, itertools, json, os, signal, uuid
from pathlib import Path
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
import reknit

class Tracker:
    def __init__(self, run_id):
        self.file = Path(f"tracker-{run_id}")

    def log(self, values, step):
        with self.file.open("a") as file:
            print(step, file=file)

def kill_if_requested():
    marker = Path(f"killed-{heading}")
    if str(next(calls)) == os.environ.get("KILL_AT") and dist.get_rank() == 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)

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
results = []
for heading, code in json.loads(os.environ["LOOPS"]).items():
    calls = itertools.count(1)
    torch.manual_seed(0)
    dataset, max_steps, open_tracker, average = torch.randn(80, 4), 21, Tracker, nn.Identity()
    sampler = DistributedSampler(dataset)
    records = dataset[dist.get_rank() :: dist.get_world_size()]
    loader = DataLoader(dataset, batch_size=8, sampler=sampler)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    torch.manual_seed(1 + dist.get_rank())
    exec(code)
    weights = b"".join(p.detach().numpy().tobytes() for p in (*model.parameters(), *average.parameters()))
    results.append(f"{heading}: {hashlib.sha256(weights).hexdigest()[:16]}")
if dist.get_rank() == 0:
    print(*results, sep="\n", flush=True)
dist.barrier()
dist.destroy_process_group()
