"""Scripts as people write them for horovodrun: `horovod_script.py KIND EPOCHS FOLDER [PAUSE]`."""

import sys
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import horovod.torch as hvd  # isort: skip

kind, epochs, folder = sys.argv[1], int(sys.argv[2]), sys.argv[3]
pause = float(sys.argv[4]) if len(sys.argv) > 4 else 0.0
hvd.init()
torch.manual_seed(hvd.rank())
features = torch.randn(96, 6, generator=torch.Generator().manual_seed(7))
data = TensorDataset(features, (features.sum(1) > 0).long())
model = torch.nn.Sequential(torch.nn.Linear(6, 12), torch.nn.Tanh(), torch.nn.Linear(12, 2))
if hvd.rank() == 0:  # as from a checkpoint
    model[0].bias.data.fill_(0.5)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02 * hvd.size(), momentum=0.9)
history = []


def save():
    if hvd.rank() == 0:
        torch.save({"model": model.state_dict(), "history": torch.tensor(history)}, f"{folder}/{kind}.new")
        Path(f"{folder}/{kind}.new").replace(f"{folder}/{kind}.pt")


def metric_average(value, name):
    return hvd.allreduce(torch.tensor(value), name=name).item()


def test():
    share = DistributedSampler(data, num_replicas=hvd.size(), rank=hvd.rank(), shuffle=False)
    total, labels = 0.0, []
    with torch.no_grad():
        for x, y in DataLoader(data, batch_size=8, sampler=share):
            total += F.cross_entropy(model(x), y, reduction="sum").item()
            labels.append(y)
    assert hvd.allgather(torch.cat(labels)[: 20 + hvd.rank()]).numel() == 20 * hvd.size() + sum(range(hvd.size()))
    return metric_average(total / len(share), "loss")


def plain():
    sampler = DistributedSampler(data, num_replicas=hvd.size(), rank=hvd.rank())
    loader = DataLoader(data, batch_size=2, sampler=sampler)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    shared = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters(), backward_passes_per_step=2)
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for number, (x, y) in enumerate(loader):
            time.sleep(pause / 50)
            (F.cross_entropy(model(x), y) / 2).backward()
            if number % 2:
                shared.synchronize()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                with shared.skip_synchronize():
                    shared.step()
                shared.zero_grad()
        history.append(test())
    save()


@hvd.elastic.run
def train(state, loader):
    while state.epoch < epochs:
        for number, (x, y) in enumerate(loader):
            state.batch = number
            state.commit()
            time.sleep(pause / 25)
            state.optimizer.zero_grad()
            loss = F.cross_entropy(state.model(x), y)
            state.total += hvd.allreduce(loss.detach(), name="loss").item()
            loss.backward()
            state.sampler.record_batch(number, 4)
            state.optimizer.synchronize()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            state.optimizer.step()
        history.append(test())
        state.epoch += 1
        state.sampler.set_epoch(state.epoch)
        state.commit()


def elastic():
    sampler = hvd.elastic.ElasticSampler(data)
    shared = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
    state = hvd.elastic.TorchState(model, shared, sampler=sampler, epoch=0, batch=0, total=0.0)
    state.register_reset_callbacks([lambda: None])
    train(state, DataLoader(data, batch_size=4, sampler=sampler))
    history.append(state.total)
    save()


def adasum():
    hvd.DistributedOptimizer(optimizer, op=hvd.Adasum)


def process_set():
    hvd.add_process_set([0])


def restores():
    hvd.elastic.TorchState(model, optimizer).restore()


def not_wrapped():
    for x, y in DataLoader(data, batch_size=4, sampler=hvd.elastic.ElasticSampler(data)):
        F.cross_entropy(model(x), y).backward()
        optimizer.step()


globals()[kind]()
