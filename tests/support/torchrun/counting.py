"""A script whose own iterator counts the batches: `… counting.py KIND EPOCHS FOLDER SECONDS`.

KIND: `same` or `made` (it makes something else of a batch), and how many batches a step has.
"""

import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

kind, epochs, folder, pause = sys.argv[1], int(sys.argv[2]), sys.argv[3], float(sys.argv[4])


class Counts:
    def __init__(self):
        self.before = self.after = 0

    def of(self, batches):
        for batch in batches:
            self.before += 1
            yield batch * 2 if kind.startswith("made") else batch
            self.after += 1


dist.init_process_group("gloo")
torch.manual_seed(0)
data, counts = torch.randn(4 * 60, 3), Counts()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(data, 2, sampler=DistributedSampler(data))
for epoch in range(epochs):
    for number, batch in enumerate(counts.of(loader), 1):
        model(batch).square().mean().backward()
        if number % int(kind[-1]) == 0:
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(pause)
            if (counts.before, counts.after + 1) != (30 * epoch + number,) * 2:
                print("MISCOUNTED", epoch, number, vars(counts), flush=True)
