"""More of `kinds_to_guess.py`: what a script does under another name, or in another function."""

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Numbers, epochs, kind, make, save

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
model, sampler, loader = make(norm=kind.startswith("buffers"), num_workers=int(kind == "buffers_averaged"))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
text = Numbers(400)


def step(x, y, weight=1.0):
    loss = F.cross_entropy(model(x), y) * weight
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss.detach()


def train(after_epoch):
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            step(x, y)
        after_epoch()


# Buffers between epochs, as in timm's train.py

LIBRARY = """
def mean(tensor, size):
    dist.all_reduce(tensor)
    tensor /= size
"""
library = {"dist": dist}
exec(LIBRARY, library)


def buffers_averaged():
    def one_epoch():
        for x, y in loader:
            loss = step(x, y, 4 / size)
            library["mean"](y.float().mean(), size)  # for a log, as the next one
        library["mean"](loss, size)
        return loss

    norm, model.broadcast_buffers = model.module[1], False  # else torchrun has those of process 0
    model.module.register_buffer("wide", torch.arange(100.0))
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        shown = one_epoch()
        print(shown)
        for buffer in (norm.running_mean, norm.running_var.data, model.module.wide):
            library["mean"](buffer, size)
            dist.broadcast(buffer, 3)


def buffers_measured_again():
    for x, y in loader:
        step(x, y)
    batches = iter(loader)
    model(next(batches)[0])
    library["mean"](model.module[1].running_mean, size)


# Tables


def table_as_argument():
    def note(losses, places, loss):
        losses[places] = loss

    table = np.ones(5000)
    for x, y in loader:
        note(table, y.numpy(), step(x, y, table[y.numpy()].mean()).item())


def table_by_view():
    table = torch.ones(5000)
    for x, y in loader:
        loss = step(x, y, table[y].mean())
        head = table.view(-1)[:10]
        head.index_fill_(0, y, loss)


def table_by_numpy():
    table = torch.ones(5000)
    same = table.numpy()
    for x, y in loader:
        np.add.at(same, y.numpy(), step(x, y, table[y].mean()).item())


def table_out_of_sight():
    table = np.ones(5000)
    note = table.__setitem__
    for x, y in loader:
        note(y.numpy(), step(x, y, table[y.numpy()].mean()).item())


def tables_alike():
    def decay(weights):
        weights *= 0.99

    def fill(into, x):
        into[:] = x

    table, scratch = torch.ones(100), torch.zeros(4, 6)
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            fill(scratch, x)
            picked = table[y]
            picked *= x[:, 0].abs()
            step(scratch, y, picked.mean())
            decay(table)


def sparse_changes():
    large, held = np.ones(1 << 24, np.uint8), [torch.ones(1000)]
    nested = {"tables": [np.ones(1 << 24, np.uint8)]}
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            step(x, y, float(held[0][1]) / int(large[1]) / int(nested["tables"][0][1]))
        large[1] = 2 + epoch % 3
        nested["tables"][0][1] += epoch == 0
        held[0].data[1] *= 0.99


def drawn_from_next_file():
    def opened(number):
        return lambda places: (text.x[places] + number, text.y[places])

    def get_batch():
        return read(torch.randint(400, (4,)))

    read = opened(0)
    for number in range(6 * epochs):
        x, y = get_batch()
        step(x, y)
        if number == 18:
            read = opened(1)


def sums_behind_a_generator():
    """As DINO does for its centre, with batches from `log_every`."""

    def logged():
        for batch in loader:  # noqa: UP028 - as there
            yield batch
        print("done")

    def one_epoch():
        for x, y in logged():
            output = model(x)
            centre = output.detach().sum(0)
            dist.all_reduce(centre)
            optimizer.zero_grad()
            F.cross_entropy(output, y).backward()
            optimizer.step()

    for _ in range(epochs):
        one_epoch()


def counts_in_finally():
    done = 0
    for _ in range(epochs):
        for x, y in loader:
            try:
                step(x, y, 1 / (1 + done))
            finally:
                done += 1


# Shards


def load():
    return text.x[rank::size]


def load_both():
    mine = load()
    return mine * 2, text.x


@torch.no_grad()
def evaluate(samples):
    total = sum(model(x).square().mean() for x in samples)
    dist.all_reduce(total)
    return total


def drawn_from_copy():
    def get_batch():
        return data[torch.randint(100, (4,))], text.y[:4]

    data = load().clone()
    for _ in range(4):
        x, y = get_batch()
        step(x, y)


def evaluates_copy():
    mine, _ = load_both()
    copied = list(mine)
    train(lambda: evaluate(copied))


def evaluates_copy_in_call():
    mine = load()
    train(lambda: None)
    evaluate(list(mine))


class Holder:
    def __init__(self):
        self.samples = load().clone()


def evaluates_copy_in_object():
    holder = Holder()
    train(lambda: evaluate(holder.samples))


def evaluates_beside_shard():
    mine, whole = load_both()
    whole = whole[: len(mine), : mine.shape[1]].clone()
    mine = whole
    train(lambda: evaluate(mine))


def evaluates_and_seeds():
    calls = []

    @torch.no_grad()
    def measure():
        calls.append(1)
        torch.manual_seed(5 + rank)
        samples = text.x[rank * 10 : (rank + 1) * 10]
        dist.barrier()
        total = model(samples + torch.randn(6)).abs().sum() / len(calls)
        dist.all_reduce(total)
        optimizer.param_groups[0]["lr"] = total.item() / 1000

    train(measure)


globals()[kind]()
if rank == 0:
    save(model)
dist.destroy_process_group()
