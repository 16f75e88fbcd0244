"""More of `kinds_to_guess.py`: gradients that are not zeroed, buffers, samplers and data of the script's own."""

import copy
import os
import pathlib
import signal

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Numbers, epochs, folder, kind, make, pause, save
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, Sampler, TensorDataset

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
model, sampler, loader = make()
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=0.01)


def step(loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def train(loader, after_epoch=lambda epoch: None):
    for epoch in range(epochs):
        for x, y in loader:
            step(F.cross_entropy(model(x), y))
        after_epoch(epoch)


def use(*layers, **options):
    global model, optimizer
    model = DDP(torch.nn.Sequential(*layers), **options)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=0.01)


def die_once():
    if pause and not os.path.exists(f"{folder}/died"):
        os.mkdir(f"{folder}/died")
        os.kill(os.getpid(), signal.SIGKILL)


# Gradients


def never_zeroed():
    for _ in range(epochs):
        for x, y in loader:
            F.cross_entropy(model(x), y).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()


def outside_the_optimizer():
    """The first layer is frozen by being left out: its gradients grow, and clipping counts them."""
    head = torch.optim.SGD(model.module[2].parameters(), lr=0.1)
    for _ in range(epochs):
        for x, y in loader:
            head.zero_grad()
            F.cross_entropy(model(x), y).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            head.step()


def zeroed_by_hand():
    for _ in range(epochs):
        for x, y in loader:
            loss = F.cross_entropy(model(x), y)
            for one in model.module[0].parameters():
                one.grad = None
            for one in model.module[2].parameters():
                if one.grad is not None:
                    one.grad.data.mul_(0.5) if one.dim() > 1 else one.grad.data.zero_()
            loss.backward()
            optimizer.step()


class Sometimes(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x) if self.training else x


def zeroed_in_place():
    """A layer that is no longer used keeps its zeros, and so its momentum and decay."""
    use(torch.nn.Linear(6, 2), Sometimes(2, 2), find_unused_parameters=True)
    for epoch in range(epochs):
        model.module[1].train(epoch == 0)
        for x, y in loader:
            optimizer.zero_grad(set_to_none=False)
            F.cross_entropy(model(x), y).backward()
            optimizer.step()


def zeroed_at_times():
    for number, (x, y) in enumerate(loader):
        if number != 3:
            optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()


def clamped_between_rounds():
    for number, (x, y) in enumerate(loader):
        F.cross_entropy(model(x), y).backward()
        for one in model.parameters():
            one.grad.data.clamp_(-0.01, 0.01)
        if number % 2:
            optimizer.step()
            optimizer.zero_grad()


def bare_parameter():
    weight = torch.nn.Parameter(torch.ones(()))
    optimizer.add_param_group({"params": [weight]})
    for x, y in loader:
        step(F.cross_entropy(model(x), y) * weight)


def plain_tensor():
    optimizer.add_param_group({"params": [torch.ones(3, requires_grad=True)]})
    train(loader)


class Counted(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.count = 0

    @torch.no_grad()
    def step(self):
        self.count += 1
        for group in self.param_groups:
            for one in group["params"]:
                mean = self.state[one].setdefault("mean", torch.zeros_like(one))
                one.sub_(mean.lerp_(one.grad, 0.5), alpha=group["lr"] / self.count**0.5)


def own_optimizer():
    clipped = list(model.parameters())
    own = Counted([{"params": clipped[:2]}, {"params": clipped[2:], "lr": 0.2}])
    for _ in range(epochs):
        for x, y in loader:
            own.zero_grad()
            F.cross_entropy(model(x), y).backward()
            torch.nn.utils.clip_grad_norm_(clipped, 0.1)
            own.step()
        own.param_groups[0]["lr"] *= 0.9


def sparse_adam():
    table = DDP(torch.nn.Embedding(2, 2, sparse=True))
    sparse = torch.optim.SparseAdam(table.parameters())
    for _, y in loader:
        table(y).sum().backward()
        sparse.step()


def loss_of_rank_0():
    for x, y in loader:
        loss = F.cross_entropy(model(x), y)
        if rank == 0:
            loss = loss * 2
        step(loss)


def channels_last():
    global optimizer
    torch.manual_seed(1)
    convolution = torch.nn.Conv2d(2, 2, (1, 3)).to(memory_format=torch.channels_last)
    use(torch.nn.Unflatten(1, (2, 1, 3)), convolution, torch.nn.Flatten())
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=True)
    train(loader)


class Spectral(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(4, dtype=torch.cfloat))

    def forward(self, x):
        return torch.fft.irfft(torch.fft.rfft(x) * self.weight)


def complex_weights():
    use(Spectral(), torch.nn.Linear(6, 2))
    train(loader)


# Buffers


class Codebook(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("centre", torch.zeros(12))

    def forward(self, x):
        shifted = x - self.centre.clone()
        self.centre.lerp_(x.detach().mean(0), 0.3)
        return shifted


def codebook():
    use(torch.nn.Linear(6, 12), Codebook(), torch.nn.Linear(12, 2))
    train(loader)


def codebook_of_each():
    use(torch.nn.Linear(6, 12), Codebook(), torch.nn.Linear(12, 2), broadcast_buffers=False)
    train(loader)


# Samplers


class Blocks(Sampler):
    def __init__(self):
        self.rank, self.num_replicas, self.epoch = rank, size, 0

    def __len__(self):
        return 96 // size

    def set_epoch(self, epoch):
        self.epoch = epoch
        self.first = self.rank * len(self)

    def __iter__(self):
        order = torch.randperm(96, generator=torch.Generator().manual_seed(self.epoch))
        return iter(order[self.first : self.first + len(self)].tolist())


def sampler_told_its_epoch():
    blocks = Blocks()
    own = DataLoader(Numbers(), batch_size=4, sampler=blocks)
    for epoch in range(1, epochs + 1):
        blocks.set_epoch(10 * epoch)
        for x, y in own:
            step(F.cross_entropy(model(x), y))


def sampler_cut_when_made():
    blocks = Blocks()
    blocks.set_epoch(0)
    blocks.set_epoch = None
    train(DataLoader(Numbers(), batch_size=4, sampler=blocks))


class Growing(Blocks):
    def __len__(self):
        return 16 + 8 * min(self.epoch, 1)


def sampler_grows():
    growing = Growing()
    growing.set_epoch(0)
    train(DataLoader(Numbers(), batch_size=4, sampler=growing), lambda epoch: growing.set_epoch(epoch + 1))


# What is changed in mid training


class Listed(Numbers):
    def __init__(self):
        super().__init__()
        self.samples = [(f"{number}.jpg", number % 2) for number in range(96)]
        self.rows = [{"weight": 1.0} for _ in range(96)]
        self.large = np.ones(65 << 20, np.uint8)
        self.files = [pathlib.Path(f"{number}.jpg") for number in range(96)]

    def __getitem__(self, i):
        name, label = self.samples[i]
        x, _ = super().__getitem__(int(name[:-4]))
        return x * self.rows[i]["weight"] / int(self.large[1]), label


def samples_changed():
    def change(epoch):
        data.samples = data.samples[1:] + data.samples[:1]
        data.rows[epoch % 96]["weight"] = 0.5
        data.large[1] = 2

    data = Listed()
    train(DataLoader(data, batch_size=4, sampler=sampler), change)


def tensors_changed():
    def change(epoch):
        data.tensors[0][epoch % 96] *= -1

    data = TensorDataset(*Numbers()[:])
    train(DataLoader(data, batch_size=4, sampler=sampler), change)


class Box:
    def __init__(self, number):
        self.number = number


def objects_changed():
    data = Numbers()
    data.boxes = [Box(number) for number in range(96)]
    train(DataLoader(data, batch_size=4, sampler=sampler), lambda epoch: epoch or data.boxes.reverse())


def loss_settings():
    criterion = torch.nn.CrossEntropyLoss()
    for epoch in range(epochs):
        for x, y in loader:
            step(criterion(model(x), y))
        if epoch == 0:
            criterion.label_smoothing, criterion.weight = 0.2, torch.tensor([1.0, 2.0])


def configuration():
    from omegaconf import OmegaConf

    cfg = OmegaConf.create({"loss": {"weight": 1.0}})
    for _ in range(epochs):
        for x, y in loader:
            step(F.cross_entropy(model(x), y) * cfg.loss.weight)
        cfg.loss.weight *= 0.7


def flag_of_a_library():
    from sklearn.preprocessing import StandardScaler

    scale = StandardScaler().fit(Numbers().x * 3)
    for epoch in range(epochs):
        for x, y in loader:
            step(F.cross_entropy(model(torch.tensor(scale.transform(x)).float()), y))
        if epoch == 0:
            scale.with_std = False


def hook_made_late():
    train(loader, lambda epoch: epoch or model.module[0].weight.register_hook(lambda gradient: gradient / 2))


def layer_replaced():
    train(loader, lambda epoch: epoch or model.module.add_module("1", torch.nn.ReLU()))


# Rank 0, and logs


def metric_of_training():
    import torchmetrics

    accuracy = torchmetrics.Accuracy("multiclass", num_classes=2)
    for _ in range(epochs):
        for x, y in loader:
            output = model(x)
            accuracy.update(output, y)
            step(F.cross_entropy(output, y))
        print("accuracy", accuracy.compute())
        accuracy.reset()


def best_of_rank_0():
    best = None
    for epoch in range(epochs):
        for x, y in loader:
            step(F.cross_entropy(model(x), y))
            if rank == 0 and epoch == 2:
                die_once()
        if rank == 0 and epoch == 0:
            best = copy.deepcopy(model.module)
    print(best)


def dies_at_the_end():
    train(loader)


def dies_unwaited():
    train(loader)
    if rank == 0:
        die_once()
    print("done")


def dies_after_the_end():
    train(loader)
    dist.destroy_process_group()
    if rank == 0:
        die_once()
    raise SystemExit


globals()[kind]()
if rank == 0:
    if kind == "dies_at_the_end":
        die_once()
    save(model)
dist.destroy_process_group()
