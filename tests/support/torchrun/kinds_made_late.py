"""More of `kinds.py`: scripts that make or replace things after their first step."""

import copy
import dataclasses
import functools
import os
import signal
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Numbers, epochs, folder, kind, make, pause, save
from torch.utils.data import DataLoader, DistributedSampler, default_collate

dist.init_process_group("gloo")
model, sampler, loader = make()
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def step(loss, optimizer=optimizer):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def train(loader, model=model, optimizer=optimizer):
    for x, y in loader:
        step(F.cross_entropy(model(x), y), optimizer)


class Scale:
    def __init__(self, by):
        self.by = by

    def __call__(self, x):
        return x * self.by


class Augmented(Numbers):
    shift, transform = 0.5, None

    def __getitem__(self, i):
        x, y = super().__getitem__(i)
        return (self.transform(x) if self.transform else x) + self.shift, y


def objects_made_late():
    data = Augmented()
    loader = DataLoader(data, batch_size=4, sampler=sampler)
    criterion, mix, average, best, slow = torch.nn.CrossEntropyLoss(), Scale(2), None, copy.deepcopy(model.module), {}
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1)
    for epoch in range(epochs):
        for x, y in loader:
            step(criterion(model(mix(x) if mix else x), y))
            schedule.step()
        for one in model.parameters():
            one.data.copy_(slow.setdefault(one, one.data.clone()).lerp_(one.data, 0.5))
        if epoch == 0:
            criterion, mix = torch.nn.CrossEntropyLoss(label_smoothing=0.2), None
            schedule = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.9)
            average, best = torch.optim.swa_utils.AveragedModel(model.module), copy.deepcopy(model.module)
            data.shift, data.transform = 0.0, Scale(0.7)
        average.update_parameters(model.module)
    return {"average": average.state_dict(), "best": best.state_dict()}


@dataclasses.dataclass(slots=True)
class Progress:
    steps: int = 0


class Globals:
    steps = 0


def counter():
    count = 0

    def following():
        nonlocal count
        count += 1
        return count

    return following


def counts_in_odd_places():
    progress, following = Progress(), counter()
    for epoch in range(epochs):
        for x, y in loader:
            step(F.cross_entropy(model(x), y))
            progress.steps += 1
            Globals.steps += 1
            optimizer.param_groups[0]["lr"] = 1 / (20 + progress.steps + Globals.steps + following())
        if epoch == 0:
            first = progress.steps
    return {"first": first}


def loader_anew():
    for epoch in range(epochs):
        sampler = DistributedSampler(loader.dataset, seed=10 * epoch)
        sampler.set_epoch(epoch)
        train(DataLoader(loader.dataset, batch_size=4, sampler=sampler, collate_fn=functools.partial(multiplied, by=2)))


def multiplied(samples, by):
    x, y = default_collate(samples)
    return x * by, y


def batch_size_grows():
    for epoch in range(epochs):
        train(DataLoader(loader.dataset, batch_size=4 << epoch, sampler=sampler))


def collate_changes():
    for epoch in range(epochs):
        train(
            DataLoader(
                loader.dataset, batch_size=4, sampler=sampler, collate_fn=functools.partial(multiplied, by=epoch)
            )
        )


def folds():
    for _ in range(epochs):
        model = make()[0]
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for _ in range(2):
            train(loader, model, optimizer)


def sharded_optimizer():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    train(loader, model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1))


def head_not_wrapped():
    head = torch.nn.Linear(2, 2)
    optimizer.add_param_group({"params": head.parameters()})
    for x, y in loader:
        step(F.cross_entropy(head(model(x)), y))


class Sum:
    total = 0.0

    def update(self, value):
        self.total += value


@torch.no_grad()
def validate(tests):
    return sum(F.cross_entropy(model(x), y).item() for x, y in tests)


def summed_up_by_the_caller():
    data = Numbers(32)
    tests = DataLoader(data, batch_size=4, sampler=DistributedSampler(data))
    for _ in range(epochs):
        train(loader)
        loss = validate(tests)
        returned = torch.tensor(loss)
        dist.all_reduce(returned)
    losses = Sum()
    with torch.no_grad():
        for x, y in tests:
            losses.update(F.cross_entropy(model(x), y).item())
    metered = torch.tensor(losses.total)
    dist.all_reduce(metered)
    return {"returned": returned, "metered": metered}


def padded_batches():
    """Each worker has tensors of other sizes in its tables, and the state has two chunks."""
    model.module.register_buffer("large", torch.zeros(5 << 20))
    predictions = []
    for _ in range(epochs):
        for x, y in loader:
            batch = {"x": x, "mask": torch.ones(100 + int(100 * x.abs().sum()))}
            step(F.cross_entropy(model(batch["x"]), y))
        if dist.get_rank() == 0:
            predictions.append(torch.zeros(100))


def read(tensor, i):
    return tensor[i]


class Folder(Numbers):
    """Keeps a function, as torchvision's `ImageFolder` does."""

    def __init__(self):
        super().__init__()
        self.loader = read

    def __getitem__(self, i):
        return self.loader(self.x, i), self.y[i]


def data_changed():
    data = Folder()
    loader = DataLoader(data, batch_size=4, sampler=sampler)
    for epoch in range(epochs):
        train(loader)
        if epoch == 0:
            data.x = data.x * 0.5
            data.y[3] = 1 - data.y[3]


def die_once():
    if pause and not os.path.exists(f"{folder}/died"):
        os.mkdir(f"{folder}/died")
        time.sleep(0.3)  # as a rule the others are past their test for the rank then
        os.kill(os.getpid(), signal.SIGKILL)


def dies_before_broadcast():
    for _ in range(epochs):
        train(loader)
        loss = torch.zeros(1)
        if dist.get_rank() == 0:
            die_once()
            loss += validate([loader.dataset[:]])
        dist.broadcast(loss, 0)
        optimizer.param_groups[0]["lr"] = loss.item() / 10


def hands_over():
    """Rank 0 dies right behind its broadcast, and so does its replacement; the next one ends the run."""
    history, odd = [], 0
    for epoch in range(epochs):
        train(loader)
        stop, dies = torch.zeros(1), False
        if dist.get_rank() == 0:
            history.append([epoch, odd, os.getpid()])
            odd = 1 - odd
            if os.environ["LOCAL_RANK"] == "0" and [pid for *_, pid in history].count(os.getpid()) == 3:
                dies = len(os.listdir(folder)) < 2
                stop += not dies
        dist.broadcast(stop, 0)
        if dies and history[-1][-1] == os.getpid():
            os.mkdir(f"{folder}/{epoch}")
            time.sleep(0.3)  # as a rule the others have heard it then
            os.kill(os.getpid(), signal.SIGKILL)
        if stop.item():
            break
    return {"history": history}


def dies_before_saving():
    for epoch in range(epochs):
        for number, (x, y) in enumerate(loader):
            step(F.cross_entropy(model(x), y))
            if number == 3:
                if dist.get_rank() == 0:
                    die_once()
                    torch.save(model.state_dict(), f"{folder}/{os.getpid()}")
                    os.replace(f"{folder}/{os.getpid()}", f"{folder}/snapshot{epoch}")
                dist.barrier()
                model.load_state_dict(torch.load(f"{folder}/snapshot{epoch}"))


def on_master(call):
    if dist.get_rank() == 0:
        call()


def dies_in_a_helper():
    for _ in range(epochs):
        dist.barrier()
        train(loader)
        on_master(die_once)
        dist.barrier()


more = globals()[kind]() or {}
if dist.get_rank() == 0:
    save(model, **more)
dist.destroy_process_group()
