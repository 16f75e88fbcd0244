"""Scripts that keep counts in their own iterators, and in tables: `… counting.py KIND EPOCHS FOLDER SECONDS`.

KIND ends with the number of batches that a step has. After each step the script compares what it has counted with a
count that is part of the model's state, and says MISCOUNTED if they differ.
"""

import itertools
import math
import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from tqdm import tqdm

kind, each, epochs, pause = sys.argv[1][:-1], int(sys.argv[1][-1]), int(sys.argv[2]), float(sys.argv[4])
ROUNDS = 12


class Counts:
    def __init__(self):
        self.before, self.after, self.table, self.tensor = 0, 0.0, {"n": 0}, torch.zeros(())

    def of(self, batches):
        for number, batch in enumerate(batches, 1):
            self.before += 1
            yield number, batch * 2 if kind == "made" else batch
            self.after += 1
            self.table["n"] += 1
            self.tensor += 1
            if number % each == 0:
                schedule.step()


def cycle():
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        yield from loader


def train(batch, rounds, *counts):
    loss = model(batch).square().mean()
    loss.backward()
    if rounds % each:
        return
    optimizer.step()
    optimizer.zero_grad()
    state["rounds"] += each
    state["loss"] += loss.item()
    if dist.get_rank() == 0:
        state["best"] = min(state["best"], loss.item())
    time.sleep(pause)
    right = int(optimizer.state[model.module.bias]["step"]) * each
    rate = not counts or math.isclose(optimizer.param_groups[0]["lr"], 0.01 * 0.999 ** (right // each - 1))
    if {rounds, state["rounds"], *counts} != {right} or sampler.epoch != (right - 1) // ROUNDS or not rate:
        print("MISCOUNTED", right, rounds, state, counts, sampler.epoch, rate, flush=True)


dist.init_process_group("gloo")
torch.manual_seed(0)
data, own, state = torch.randn(4 * 2 * ROUNDS, 3), Counts(), {"rounds": 0, "loss": 0.0, "best": 9.0}
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
sampler = DistributedSampler(data)
loader = DataLoader(data, 2, sampler=sampler)
if kind == "spans":
    for number, batch in zip(range(1, epochs * ROUNDS), cycle(), strict=False):
        train(batch, number)
elif kind == "asks":
    batches = cycle()
    for number in range(1, epochs * ROUNDS):
        train(next(batches), number)
elif kind == "refused":
    for number, batch in zip(range(1, ROUNDS), (one * 2 for one in loader), strict=False):
        train(batch, number)
else:
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for number, batch in tqdm(own.of(loader), disable=True):
            train(batch, epoch * ROUNDS + number, own.before, own.after + 1, own.table["n"] + 1, own.tensor.item() + 1)
