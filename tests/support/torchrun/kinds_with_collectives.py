"""More of `kinds.py`: scripts that measure with collectives, or on process 0 alone."""

import copy
import os
import time
from collections import defaultdict, deque

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Numbers, epochs, folder, kind, make, save
from torch.utils.data import DataLoader
from torch.utils.data.distributed import DistributedSampler


class Meters:
    def __init__(self):
        self.meters = defaultdict(lambda: deque(maxlen=20))
        self.rounds = 0

    def update(self, **values):
        for name, value in values.items():
            self.meters[name].append(value)

    def log_every(self, batches, often):
        for i, batch in enumerate(batches):
            yield batch
            self.rounds += 1
            if i % often == 0:
                print(f"  {i}: " + ", ".join(f"{name} {values[-1]:.4f}" for name, values in self.meters.items()))


def one_epoch(model, optimizer, loader, meters, warm):
    for x, y in meters.log_every(loader, 2):
        loss = F.cross_entropy(model(x), y) * warm
        meters.update(loss=loss.item())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


def metered():
    """Batches that come through a generator of the script's own, in a function for an epoch, in a loop over phases."""
    model, sampler, loader = make(norm=True)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)
    meters = Meters()
    for epoch in range(epochs):
        for phase in ("train", "val"):
            if phase == "train":
                sampler.set_epoch(epoch)
                model.train()
                one_epoch(model, optimizer, loader, meters, min(1.0, (meters.rounds + 1) / 10))
            else:
                model.eval()
                with torch.no_grad():
                    loss = sum(F.cross_entropy(model(x), y) for x, y in DataLoader(Numbers(32), batch_size=8))
    if dist.get_rank() == 0:
        save(model, rounds=meters.rounds, loss=loss)


class Total:
    """As in torchvision's references: synchronized when the numbers are wanted."""

    def __init__(self):
        self.sum, self.count = 0.0, 0

    def update(self, value, n):
        self.sum += value * n
        self.count += n

    def mean(self):
        both = torch.tensor([self.sum, self.count], dtype=torch.float64)
        dist.barrier()
        dist.all_reduce(both)
        self.sum, self.count = both.tolist()
        return self.sum / self.count


validations = 0


@torch.no_grad()
def validate(model, loader, total):
    global validations
    validations += 1
    model.eval()
    right = torch.zeros(1)
    for x, y in loader:
        out = model(x)
        right += (out.argmax(1) == y).sum()
        total.update(F.cross_entropy(out, y).item(), len(x))
    model.train()
    dist.reduce(right, dst=0)
    everybody = [None] * dist.get_world_size()
    dist.all_gather_object(everybody, (dist.get_rank(), total.count, validations))
    if dist.get_rank() == 0:
        print("validated", everybody)
    return right.item() / len(loader.dataset), total.mean(), everybody


def measured():
    """Validation with collectives in mid epoch and after it, the loss of all for the log, a name that all agree on."""
    model, sampler, loader = make()
    name = [f"run-{time.time_ns()}"]
    dist.broadcast_object_list(name, src=0)
    os.makedirs(os.path.join(folder, name[0]), exist_ok=True)
    dist.barrier()
    assert [one for one in os.listdir(folder) if one.startswith("run-")] == name
    test = Numbers(41)
    tests = DataLoader(test, batch_size=4, sampler=DistributedSampler(test, shuffle=False))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    history, losses, total = [validate(model, tests, Total())], [], Total()
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for i, (x, y) in enumerate(loader):
            loss = F.cross_entropy(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            mean = loss.detach().clone()
            dist.all_reduce(mean)
            losses.append(mean.item() / dist.get_world_size())
            if i == 3:
                history.append(validate(model, tests, total))
        history.append(validate(model, tests, Total()))
    if dist.get_rank() == 0:
        save(model, history={str(i): one for i, one in enumerate(history)}, losses=torch.tensor(losses))


def mean(value):
    value = value.detach().clone()
    dist.all_reduce(value)
    return value / dist.get_world_size()


class Centred(torch.nn.Module):
    """A loss around a centre that all processes move together, as in self-distillation."""

    def __init__(self):
        super().__init__()
        self.register_buffer("centre", torch.zeros(1, 2))

    def forward(self, out, y):
        loss = F.cross_entropy(out - self.centre, y)
        with torch.no_grad():
            total = out.detach().sum(0, keepdim=True)
            dist.all_reduce(total)
            self.centre = self.centre * 0.9 + total / (len(out) * dist.get_world_size()) * 0.1
        return loss


def reduced():
    """Means over all processes before `backward`, for meters; a centre that the next loss is made with."""
    model, sampler, loader = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    criterion, meters = Centred(), Meters()
    meters.meters = defaultdict(list)
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            out = model(x)
            loss = criterion(out, y)
            dist.barrier()
            meters.update(loss=mean(loss).item(), right=mean((out.argmax(1) == y).float().mean()).item())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            mean((out.argmax(1) == y).float().mean())
    if dist.get_rank() == 0:
        save(model, centre=criterion.centre, meters={k: torch.tensor(v) for k, v in meters.meters.items()})


class Prefetcher:
    """Holds a batch back until the next one is on its way, normalized."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        now = None
        for x, y in self.loader:
            following = x.double().sub_(0.1).float(), y
            if now is not None:
                yield now
            now = following
        if now is not None:
            yield now

    def __len__(self):
        return len(self.loader)


def ahead():
    """Batches that are fetched one ahead, with a loss that is logged."""
    model, sampler, loader = make(norm=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    losses = []
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for i, (x, y) in enumerate(Prefetcher(loader)):
            optimizer.zero_grad()
            loss = F.cross_entropy(model(x), y)
            if i % 2:
                losses.append(mean(loss).item())
            loss.backward()
            optimizer.step()
    if dist.get_rank() == 0:
        save(model, losses=torch.tensor(losses))


def judged():
    """Process 0 alone validates, keeps the best weights, and says when to stop."""
    model, sampler, loader = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9)
    test = Numbers(64)
    best, waits, history, kept = float("inf"), 0, [], None
    for epoch in range(1000):
        sampler.set_epoch(epoch)
        for x, y in loader:
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
        stop = torch.zeros(1)
        if dist.get_rank() == 0:
            with torch.no_grad():
                loss = F.cross_entropy(model.module(test.x), test.y).item()
            history.append(loss)
            if loss < best:
                best, waits, kept = loss, 0, copy.deepcopy(model.module.state_dict())
            else:
                waits += 1
            stop += epoch + 1 >= epochs
        dist.broadcast(stop, src=0)
        if stop.item():
            break
    if dist.get_rank() == 0:
        save(model, kept=kept, best=best, history=torch.tensor(history), epoch=epoch)


class Saver:
    """Keeps the best weights, and says what it was told."""

    def __init__(self):
        self.best, self.told = float("inf"), 0

    def save(self, model, loss, epoch):
        self.told += 1
        self.best = min(self.best, loss)
        save(model, best=self.best, told=self.told, epoch=epoch)


def recorded():
    """What writes the snapshots is made by process 0 alone, before it trains."""
    model, sampler, loader = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    saver, callbacks, notes = None, [], None
    if int(os.environ["RANK"]) == 0:
        saver = Saver()
    if dist.get_rank() == 0:
        callbacks.append(saver.save)
        notes = f"{folder}/notes"
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            optimizer.zero_grad()
            loss = F.cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
        for callback in callbacks:
            callback(model, 1.0 / (epoch + 1), epoch)
        if notes:
            with open(notes, "w") as file:
                file.write(f"{epoch}")


if __name__ == "__main__":
    dist.init_process_group("gloo")
    globals()[kind]()
    dist.destroy_process_group()
