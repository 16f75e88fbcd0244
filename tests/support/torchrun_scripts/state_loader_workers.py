"""Alternates between loaders with worker processes. The process dies once in each step of KILL_AT.

An epoch has 12 steps on `persistent`, which end with `break`, 4 on `lazy`, 4 on `own`, and 4 inside a loop over `outer`.
"""
import os, random, signal
from pathlib import Path
import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, get_worker_info
import reknit

class Augmented(Dataset):
    def __init__(self, name, size):
        self.name, self.size, self.generator = name, size, random.Random(0) if name == "own" else random

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        with open(f"loaded-{self.name}-{os.environ.get('TORCHELASTIC_RESTART_COUNT')}", "a") as log:
            print(index, file=log)
        return index / 48 + torch.randn(4) + self.generator.random() + np.random.rand() + get_worker_info().seed % 7

class LazyBatches:
    def __iter__(self):
        return (list(np.random.randint(8, size=2)) for _ in range(4))

def train_step(x):
    loss = (model(x) - 1).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    state.losses.append(loss.item())
    marker = Path(f"killed-{len(state.losses)}")
    if str(len(state.losses)) in os.environ.get("KILL_AT", "").split(",") and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)

for seed in (torch.manual_seed, random.seed, np.random.seed):
    seed(0)
workers = {"num_workers": 2, "multiprocessing_context": "fork", "prefetch_factor": 1}
persistent = DataLoader(Augmented("persistent", 20), shuffle=True, persistent_workers=True, **workers)
lazy = DataLoader(Augmented("lazy", 8), batch_sampler=LazyBatches(), persistent_workers=True, **workers)
own = DataLoader(Augmented("own", 8), 2, shuffle=True, **workers)
outer = DataLoader(Augmented("outer", 4), 2, shuffle=True, **workers)
model = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=0.5)
state = reknit.State(model=model, optimizer=optimizer, losses=[], snapshot_every=1)
for epoch in state.loop(range(3)):
    for x in state.loop(persistent):
        train_step(x)
        if len(state.losses) % 24 == 12:
            break
    for x in state.loop(lazy):
        train_step(x)
    for x in state.loop(own, replay=True):
        train_step(x)
    for x in state.loop(outer):
        for _ in state.loop(range(2)):
            train_step(x)
print("RESULT", state.losses)
