"""Arguments, data and model of the scripts in `kinds*.py`: a module of their own, as people have them."""

import os
import sys
import time

import torch
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, Dataset
from torch.utils.data.distributed import DistributedSampler

kind, epochs, folder = sys.argv[1], int(sys.argv[2]), sys.argv[3]
pause = float(sys.argv[4]) if len(sys.argv) > 4 else 0.0


class Numbers(Dataset):
    def __init__(self, size=96):
        generator = torch.Generator().manual_seed(7)
        self.x = torch.randn(size, 6, generator=generator)
        self.y = (self.x.sum(1) > 0).long()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        time.sleep(pause / 100)
        return self.x[i], self.y[i]


def make(norm=False, batch_size=4, **more):
    torch.manual_seed(3)
    middle = [torch.nn.BatchNorm1d(12)] if norm else []
    model = DDP(torch.nn.Sequential(torch.nn.Linear(6, 12), *middle, torch.nn.Tanh(), torch.nn.Linear(12, 2)))
    data = Numbers()
    sampler = DistributedSampler(data, shuffle=True, seed=1)
    return model, sampler, DataLoader(data, batch_size=batch_size, sampler=sampler, **more)


def save(model, **more):
    state = getattr(model, "module", model).state_dict()
    torch.save({"model": state, **more}, f"{folder}/{kind}.new")
    os.replace(f"{folder}/{kind}.new", f"{folder}/{kind}.pt")
