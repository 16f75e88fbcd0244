"""Scripts that change their model when the training is over; started as those in `kinds.py`."""

import copy

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import epochs, kind, make, save


def train(model, loader, optimizer):
    for x, y in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()


def exports():
    """All go back to an earlier state; process 0 converts the model, and saves it when the group is gone."""
    model, sampler, loader = make(norm=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
    first = [copy.deepcopy(one.state_dict()) for one in (model, optimizer, scheduler)]
    done = 0
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        optimizer.param_groups[0]["weight_decay"] = done / 10
        train(model, loader, optimizer)
        scheduler.step()
        done += 1 + epoch
    last, done = copy.deepcopy(model.module.state_dict()) | {"done": done}, 0
    for one, state in zip((model, optimizer, scheduler), first, strict=True):
        one.load_state_dict(state)
    dist.barrier()
    if dist.get_rank() == 0:
        model.module[3] = torch.ao.nn.quantized.dynamic.Linear(12, 2)
        model.module[0].bias.data.fill_(7)
        model.half()
    saves = dist.get_rank() == 0
    dist.destroy_process_group()
    if saves:
        save(model.module[0], last=last)


def stops_early():
    """It trains on after a loop is over; process 0 loads other weights before its `break`."""
    model, sampler, loader = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    first = copy.deepcopy(model.state_dict())
    train(model, loader, optimizer)
    for epoch in range(1, 100):
        sampler.set_epoch(epoch)
        train(model, loader, optimizer)
        if epoch == epochs:
            if dist.get_rank() == 0:
                save(model)
                model.load_state_dict(first)
            break


if __name__ == "__main__":
    dist.init_process_group("gloo")
    globals()[kind]()
