"""A job that its loader limits, with random augmentation.

Rank 1 is killed once, in the step given as the argument.
"""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import reknit

KILL_AT = int(sys.argv[1])  # 0 is the reference, which does not use `State`.
STEPS, BATCH_SIZE = 1500, 8


class Images(Dataset):
    def __len__(self):
        return 2 * BATCH_SIZE * STEPS

    def __getitem__(self, index):
        time.sleep(0.005)  # Reading and decoding.
        return torch.full((4,), index % 7 / 7) + 0.1 * torch.randn(4)


def train_step(x):
    optimizer.zero_grad()
    (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()


dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = Images()
loader = DataLoader(
    data,
    BATCH_SIZE,
    sampler=DistributedSampler(data),
    num_workers=2,
    multiprocessing_context="fork",
)
if KILL_AT:
    state = reknit.State(model=model, optimizer=optimizer, step=0)
    killed, resumed = Path("killed"), Path("resumed")
    is_restart = killed.exists()
    for x in state.loop(loader):
        if is_restart and dist.get_rank() == 0 and not resumed.exists():
            resumed.write_text(f"{state.step} {time.time() - float(killed.read_text())}")
        train_step(x)
        state.step += 1
        if state.step == KILL_AT and dist.get_rank() == 1 and not is_restart:
            while not Path("ready").exists():
                time.sleep(0.05)
            killed.write_text(str(time.time()))
            os.kill(os.getpid(), signal.SIGKILL)
else:
    for x in loader:
        train_step(x)
if dist.get_rank() == 0:
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    Path("result").write_text(hashlib.sha256(weights).hexdigest())
dist.barrier()
dist.destroy_process_group()
