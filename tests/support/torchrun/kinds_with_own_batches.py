"""More of `kinds.py`: scripts that make or fetch their batches themselves."""

import copy
import os
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Numbers, epochs, kind, make, pause, save
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader


def drawn():
    """Batches drawn at random from a long text, each while the one before is worked on; rank 0 measures and saves."""
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    torch.manual_seed(1337 + rank)
    text, rounds = Numbers(4000).x, 4 // size
    model = DDP(torch.nn.Sequential(torch.nn.Linear(6, 12), torch.nn.Dropout(0.1), torch.nn.Linear(12, 6)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)

    def get_batch():
        time.sleep(pause / 20)
        places = torch.randint(len(text) - 1, (4,))
        return text[places], text[places + 1]

    x, y = get_batch()
    step, best = 0, 1e9
    while True:
        if step % 10 == 0 and rank == 0:
            model.eval()
            with torch.no_grad():
                losses = torch.zeros(3)
                for i in range(3):
                    a, b = get_batch()
                    losses[i] = F.mse_loss(model(a), b)
            model.train()
            best = min(best, losses.mean().item())
        for i in range(max(1, rounds)):
            model.require_backward_grad_sync = i == rounds - 1
            loss = F.mse_loss(model(x), y)
            x, y = get_batch()
            loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
        step += 1
        if step >= 6 * epochs:
            break
    if rank == 0:
        save(model, step=step)


class Positions:
    """Each process begins at its own place in a text and goes on by what all of them have read; then the next text."""

    def __init__(self, rank, size, seed):
        self.rank, self.size, self.seed = rank, size, seed
        self.reset()

    def reset(self):
        self.text = 0
        self.numbers = self.load()
        self.position = 4 * self.rank

    def load(self):
        return torch.randn(50 + 9 * self.text, 6, generator=torch.Generator().manual_seed(self.seed + self.text))

    def next_batch(self):
        time.sleep(pause / 20)
        x = self.numbers[self.position : self.position + 4]
        self.position += 4 * self.size
        if self.position + 4 * self.size > len(self.numbers):
            self.text = (self.text + 1) % 3
            self.numbers, self.position = self.load(), 4 * self.rank
        return x, x.roll(1, 1)


def positioned():
    """Batches from a loader of the script's own; the loss of all for the log; validation in the middle of the loop."""
    torch.manual_seed(3)
    rank, size = dist.get_rank(), dist.get_world_size()
    model = DDP(torch.nn.Sequential(torch.nn.Linear(6, 12), torch.nn.Tanh(), torch.nn.Linear(12, 6)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    loader, tests = Positions(rank, size, 5), Positions(rank, size, 99)
    losses = []
    for step in range(5 * epochs):
        if step % 5 == 0:
            model.eval()
            tests.reset()
            measured = 0.0
            with torch.no_grad():
                for _ in range(3):
                    x, y = tests.next_batch()
                    measured += F.mse_loss(model(x), y) / 3
            dist.all_reduce(measured, op=dist.ReduceOp.SUM)
            losses.append(measured.item() / size)
        model.train()
        optimizer.zero_grad()
        total = 0.0
        for i in range(2):
            x, y = loader.next_batch()
            loss = F.mse_loss(model(x), y) / 2
            total += loss.detach()
            loss.backward()
        dist.all_reduce(total, op=dist.ReduceOp.SUM)
        losses.append(total.item() / size)
        optimizer.step()
    if rank == 0:
        save(model, losses=torch.tensor(losses))


RANK = int(os.getenv("RANK", "-1"))


class Repeated:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        while True:
            yield from iter(self.sampler)


class EndlessLoader(DataLoader):
    """Its processes are never started anew."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        object.__setattr__(self, "batch_sampler", Repeated(self.batch_sampler))
        self.iterator = super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.sampler)

    def __iter__(self):
        for _ in range(len(self)):
            yield next(self.iterator)


class Average:
    def __init__(self, model):
        self.ema = copy.deepcopy(getattr(model, "module", model)).eval().requires_grad_(False)
        self.updates = 0

    def update(self, model):
        self.updates += 1
        rate = 0.9 * (1 - 2.0 ** (-self.updates))
        new = getattr(model, "module", model).state_dict()
        for name, value in self.ema.state_dict().items():
            if value.dtype.is_floating_point:
                value.mul_(rate).add_(new[name].detach(), alpha=1 - rate)


def endless():
    """A loader without end; the average of the weights is kept by process 0 only, as in detectors."""
    model, sampler, _ = make(norm=True)
    loader = EndlessLoader(Numbers(), batch_size=4, sampler=sampler)
    if RANK in {-1, 0}:
        next(iter(loader))
    ema = Average(model) if RANK in {-1, 0} else None
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    mean = 0.0
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for i, (x, y) in enumerate(loader):
            loss = F.cross_entropy(model(x), y) * dist.get_world_size()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if ema:
                ema.update(model)
            if RANK in {-1, 0}:
                mean = (mean * i + loss.item()) / (i + 1)
        if RANK in {-1, 0}:
            save(model, ema=ema.ema.state_dict(), updates=ema.updates)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    globals()[kind]()
    dist.destroy_process_group()
