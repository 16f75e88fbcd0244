"""Scripts as people start them with torchrun, a kind each: `torchrun … kinds.py KIND EPOCHS FOLDER [SECONDS]`.

Nothing in here knows reknit. Rank 0 leaves the weights after the last epoch in `FOLDER/KIND.pt`.
"""

import copy
import os
import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Numbers, epochs, kind, make, save
from torch.utils.data import DataLoader
from torch.utils.data.distributed import DistributedSampler


def plain():
    """Schedules by epoch, a snapshot after each, a look at the first batch before."""
    model, sampler, loader = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    local_rank = int(os.environ["LOCAL_RANK"])
    for epoch in range(epochs):
        size = len(next(iter(loader))[0])
        sampler.set_epoch(epoch)
        for x, y in loader:
            optimizer.zero_grad()
            loss = F.cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
        scheduler.step()
        if local_rank == 0:
            print(
                f"epoch {epoch}: {size} a batch, {len(loader)} steps, loss {loss.item():.4f}",
                scheduler.get_last_lr(),
            )
            save(model, epoch=epoch)


def accumulate():
    """Two batches a step, with no_sync; a schedule by step."""
    model, sampler, loader = make(batch_size=2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 2e-2, total_steps=epochs * len(loader) // 2)
    steps = 0
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for i, (x, y) in enumerate(loader):
            if (i + 1) % 2:
                with model.no_sync():
                    (F.cross_entropy(model(x), y) / 2).backward()
            else:
                (F.cross_entropy(model(x), y) / 2).backward()
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                steps += 1
    if dist.get_rank() == 0:
        save(model, steps=steps)


def scaled():
    """Mixed precision with a scaler, clipping, and an average of the weights in a table of its own."""
    model, sampler, loader = make(norm=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=5)
    shadow = {name: p.detach().clone() for name, p in model.named_parameters()}
    teacher = copy.deepcopy(model.module).requires_grad_(False)
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        model.train()
        for x, y in loader:
            with torch.autocast("cpu", dtype=torch.bfloat16):
                loss = F.cross_entropy(model(x), y)
            optimizer.zero_grad(set_to_none=False)
            scaler.scale(loss).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            with torch.no_grad():
                for name, p in model.named_parameters():
                    shadow[name] = 0.9 * shadow[name] + 0.1 * p
                for old, new in zip(teacher.parameters(), model.module.parameters()):
                    old.lerp_(new, 0.05)
    if dist.get_rank() == 0:
        save(model, shadow=shadow, teacher=teacher.state_dict(), scale=scaler.get_scale())


def inner():
    """Steps that are counted, each with a loop of its own over several batches."""
    model, sampler, loader = make(batch_size=2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    batches = iter(loader)
    for step in range(epochs * len(loader) // 3):
        optimizer.zero_grad()
        for _ in range(3):
            try:
                x, y = next(batches)
            except StopIteration:
                batches = iter(loader)
                x, y = next(batches)
            (F.cross_entropy(model(x), y) / 3).backward()
        optimizer.step()
    if dist.get_rank() == 0:
        save(model, step=step)


def asked():
    """As many batches as the loader has are asked for in each epoch, so that it never says that there are no more."""
    model, sampler, loader = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        batches = iter(loader)
        for _ in range(len(loader)):
            x, y = next(batches)
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
    if dist.get_rank() == 0:
        save(model, epoch=epoch)


def repeat():
    """A `while` over steps that asks for its batches, with a rate made of its own counter."""
    model, sampler, loader = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    batches, step, passes, most = iter(loader), 0, 0, epochs * len(loader)
    while step < most:
        step += 1
        for group in optimizer.param_groups:
            group["lr"] = 0.1 * (1 - 0.9 * step / most)
        try:
            x, y = next(batches)
        except StopIteration:
            passes += 1
            sampler.set_epoch(passes)
            batches = iter(loader)
            x, y = next(batches)
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
    if dist.get_rank() == 0:
        save(model, step=step)


def grows():
    """Accumulation over more and more batches, as some scripts warm up, and over the ends of epochs."""
    model, sampler, loader = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    last, batches = -1, 0
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for i, (x, y) in enumerate(loader):
            batches = i + epoch * len(loader)
            F.cross_entropy(model(x), y).backward()
            if batches - last >= (1 if batches < 4 else 2 if batches < 8 else 4):
                optimizer.step()
                optimizer.zero_grad()
                last = batches
    if dist.get_rank() == 0:
        save(model, last=last)


def reduce_mean(tensor, nprocs):
    rt = tensor.clone()
    dist.all_reduce(rt, op=dist.ReduceOp.SUM)
    rt /= nprocs
    return rt


class AverageMeter:
    def __init__(self, name):
        self.name = name
        self.reset()

    def reset(self):
        self.val = self.avg = self.sum = self.count = 0

    def update(self, val, n=1):
        self.val = val
        self.sum += val * n
        self.count += n
        self.avg = self.sum / self.count


def parts():
    """A batch is cut into parts; the loss is summed up between backward and step, behind a barrier."""
    model, sampler, loader = make(batch_size=4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=1e-4)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, milestones=[1, 2], gamma=0.2)
    rank = int(os.environ["LOCAL_RANK"])
    for epoch in range(epochs):
        model.train()
        sampler.set_epoch(epoch)
        losses = AverageMeter("loss")
        for step, (x, y) in enumerate(loader):
            optimizer.zero_grad()
            for part in range(2):
                loss_tmp = 0
                xs, ys = x[part * 2 : (part + 1) * 2], y[part * 2 : (part + 1) * 2]
                if part == 1:
                    loss = F.cross_entropy(model(xs), ys)
                    loss_tmp += loss
                    (loss / 2).backward()
                else:
                    with model.no_sync():
                        loss = F.cross_entropy(model(xs), ys)
                        loss_tmp += loss
                        (loss / 2).backward()
            dist.barrier()
            reduced = reduce_mean(loss_tmp, dist.get_world_size())
            optimizer.step()
            losses.update(reduced, len(x))
            if rank == 0 and step % 3 == 0:
                print(f"epoch {epoch} {step} {reduced:.4f} {losses.avg:.4f}", flush=True)
        scheduler.step()
    if rank == 0:
        save(model)


class Trainer:
    """Keeps all in itself; ends early by a validation that all share."""

    def __init__(self):
        self.rank = int(os.environ["RANK"])
        self.model, self.sampler, self.loader = make()
        self.tests = Numbers(64)
        self.val = DataLoader(self.tests, batch_size=4, sampler=DistributedSampler(self.tests, shuffle=False))
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=3e-2)
        self.plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(self.optimizer, patience=0, factor=0.5)
        self.best, self.bad, self.history = float("inf"), 0, []

    def run_epoch(self, epoch):
        self.sampler.set_epoch(epoch)
        self.model.train()
        seen = AverageMeter("seen")
        for x, y in self.loader:
            loss = F.cross_entropy(self.model(x), y)
            self.optimizer.zero_grad()
            loss.backward()
            torch.nn.utils.clip_grad_value_(self.model.parameters(), 0.3)
            self.optimizer.step()
            seen.update(loss.detach(), len(x))

    def evaluate(self):
        self.model.eval()
        total = torch.zeros(2)
        with torch.no_grad():
            for x, y in self.val:
                total += torch.tensor([F.cross_entropy(self.model(x), y, reduction="sum").item(), len(x)])
        dist.all_reduce(total)
        return (total[0] / total[1]).item()

    def fit(self):
        for epoch in range(epochs):
            self.run_epoch(epoch)
            loss = self.evaluate()
            self.plateau.step(loss)
            self.history.append(loss)
            if loss < self.best - 1e-3:
                self.best, self.bad = loss, 0
                if self.rank == 0:
                    save(self.model, best=self.best, history=torch.tensor(self.history))
            else:
                self.bad += 1
            if self.bad > 2:
                break


def trainer():
    Trainer().fit()


def spawned(rank, size):
    """A script that starts its processes itself."""
    os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"] = "127.0.0.1", "29511"
    dist.init_process_group("gloo", rank=rank, world_size=size)
    plain()
    dist.destroy_process_group()


if __name__ == "__main__":
    if kind == "spawned":
        torch.multiprocessing.spawn(spawned, args=(4,), nprocs=4)
        sys.exit()
    dist.init_process_group("gloo")
    globals()[kind]()
    dist.destroy_process_group()
