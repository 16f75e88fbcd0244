"""More of `kinds.py`: scripts of which a wrong guess is near at hand. Those that are refused have no result."""

import itertools
import os
import time

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Numbers, epochs, folder, kind, make, save
from torch.utils.data import DataLoader, DistributedSampler, Subset

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
model, sampler, loader = make()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
text = Numbers(400)


def step(x, y, weight=1.0):
    loss = F.cross_entropy(model(x), y) * weight
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss.detach()


def each_epoch(batches):
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for (x, y), weight in batches():
            step(x, y, weight / 10)


# Iterators of the script's own


def tokens_beside():
    def batches():
        for batch in loader:
            yield batch, int((batch[0] > 0).sum())

    each_epoch(batches)


def changed_in_place():
    def batches():
        for batch in loader:
            batch[0] = batch[0] * 2
            yield batch, 10

    each_epoch(batches)


def mapped():
    each_epoch(lambda: map(lambda batch: (batch, (batch[0] > 0).sum()), loader))  # noqa: C417


def prefetcher_with_tokens():
    def batches():
        held = None
        for number, batch in enumerate(loader):
            if number > 0:
                yield held
            held = batch, int((batch[0] > 0).sum())
        yield held

    each_epoch(batches)


def prefetcher_counts():
    def batches():
        held, count = None, 0
        for batch in loader:
            if held is not None:
                yield held, count
            held = batch
            count += 1
        yield held, count

    each_epoch(batches)


def tokens_so_far():
    def batches():
        tokens = 0
        for batch in loader:
            tokens += int((batch[0] > 0).sum())
            yield batch, tokens

    each_epoch(batches)


def asked_counts():
    def numbered():
        for number, batch in enumerate(loader):
            yield batch, number

    batches = numbered()
    for _ in range(6):
        (x, y), number = next(batches)
        step(x, y, number)


def asked_counts_behind():
    state = {"rounds": 0}

    def counted():
        for batch in loader:
            yield batch
            state["rounds"] += 1

    batches = counted()
    for _ in range(6):
        x, y = next(batches)
        step(x, y, state["rounds"])


def weights_by_next():
    weights = itertools.count(1)
    for x, y in loader:
        step(x, y, 1 / next(weights))


def two_loaders():
    others = iter(DataLoader(text, 4, sampler=DistributedSampler(text)))
    for x, y in loader:
        more, _ = next(others)
        step(x + more, y)


# What is kept from step to step


def running_mean():
    mean = 1.0
    for x, y in loader:
        mean = 0.9 * mean + 0.1 * step(x, y, 1 / mean).item()


def hidden_state():
    hidden = torch.zeros(4, 6)
    for x, y in loader:
        hidden = torch.tanh(hidden + x)
        step(hidden, y)


def table_of_losses():
    table = np.ones(5000)
    for x, y in loader:
        table[y.numpy()] = step(x, y, table[y.numpy()].mean()).item()


class Warming(torch.nn.Module):
    calls, scale, longest = 0, 1.0, 0

    def forward(self, x):
        if kind == "module_counts":
            self.calls += 1
        if len(x) > self.longest:
            self.longest, self.ones = len(x), torch.ones_like(x)
        return x * self.ones * self.scale / (1 + self.calls)


def module_counts():
    warming = Warming()
    for x, y in loader:
        step(warming(x), y)


def rate_by_accuracy():
    for x, y in loader:
        step(x, y)
        right = y.float().mean()
        dist.all_reduce(right)
        optimizer.param_groups[0]["lr"] = 0.1 * right.item()


def late_mean():
    mean = 1.0
    for epoch in range(19):
        for x, y in loader:
            loss = step(x, y, 1 / mean)
            if epoch > 3:
                mean = 0.9 * mean + 0.1 * loss.item()


def rate_by_own_losses():
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
    for _ in range(2):
        total = 0.0
        for x, y in loader:
            total += step(x, y).item()
        scheduler.step(total)


def alike_in_all():
    """Each of these looks like a value of one process that steers, and is none."""
    state, parts = {"step": 0, "loss": 0.0}, {}
    mean, tokens, samples, extra = 1.0, 0, 0, None
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            if epochs:
                extra = x.abs().mean().item()
            for name in "ab":
                parts[name] = x.std().item()
            loss = step(x, y, extra * sum(parts.values()) / mean / 2)
            state["loss"] += loss.item()
            if np.isnan(state["loss"]):
                continue
            dist.all_reduce(loss)
            mean = 0.9 * mean + 0.1 * loss.item() / size
            state["step"] += 1
            tokens += (y >= 0).sum()
            samples += len(x)
            optimizer.param_groups[0]["lr"] = 10 / (100 + state["step"] + int(tokens) + samples)


def arrays():
    """They change alike in all processes, and none is in a table or an object of the script's."""
    from sklearn.preprocessing import StandardScaler

    def one_epoch(by_epoch):
        for x, y in loader:
            step(warming(x), y, float(large[7] * by_epoch[3] * tensor[5] * scaler.transform([[9.0]])[0, 0]) / 9)
            large[:10] *= 0.99
            tensor.mul_(0.99)
            warming.scale *= 0.99

    large, by_epoch, tensor, warming = np.ones(1_200_000), np.ones(100), torch.ones(100), Warming()
    scaler = StandardScaler().fit([[0.0], [2.0]])
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        one_epoch(by_epoch)
        by_epoch = by_epoch * 0.9
        scaler.partial_fit([[epoch % 3]])


def drawn_from_late_changes():
    data = text.x.numpy().copy()

    def get_batch():
        places = np.random.randint(400, size=4)
        return torch.from_numpy(data[places]) + text[0][0], text.y[places]

    for number in range(6 * epochs):
        x, y = get_batch()
        step(x, y)
        if number > 17:
            data = np.roll(data, 1)


def optimizer_anew():
    global optimizer
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            step(x, y)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)


# Shards that are cut by hand


def draws_with(get_batch):
    for _ in range(4):
        x, y = get_batch()
        step(x, y)


def drawn_from_shard():
    data = text.x[rank::size]
    data = data * 2
    draws_with(lambda: (data[torch.randint(100, (4,))], text.y[:4]))


def drawn_between_bounds():
    first = rank * 100
    draws_with(lambda: text[torch.randint(first, first + 100, (4,))])


def drawn_and_cut_inside():
    def get_batch():
        data = text.x[dist.get_rank() :: size]
        return data[:4], text.y[:4]

    draws_with(get_batch)


def cut_in_the_step():
    for x, y in loader:
        x = x + text.x[rank::size][:4]  # noqa: PLW2901
        step(x, y)


@torch.no_grad()
def evaluate(samples, cuts=False):
    if cuts:
        samples = samples[rank * 10 : (rank + 1) * 10]
    total = torch.zeros(())
    for x, y in samples:
        total += F.cross_entropy(model(x), y)
    dist.all_reduce(total)
    return total


def evaluates_shard():
    files = [text[n] for n in range(40)]
    for x, y in loader:
        step(x, y)
    evaluate(files[rank::size])


def evaluates_picked():
    mine = []
    for number in range(40):
        if number % size == rank:
            mine.append(number)  # noqa: PERF401
    tests = DataLoader(Subset(text, mine), 2)
    for x, y in loader:
        step(x, y)
    evaluate(tests)


def low_rank(rank):
    return [text[n] for n in range(50)][:rank]


def evaluates_and_cuts():
    files = low_rank(40)
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            step(x, y)
        optimizer.param_groups[0]["lr"] = evaluate(files, cuts=True).item() / 200


# What stays otherwise than under torchrun


def in_a_library():
    def counted():
        np.calls = getattr(np, "calls", 0) + 1
        calls = [None] * size
        dist.all_gather_object(calls, np.calls)
        return calls

    print("calls:", sorted(counted()))


def behind_exec():
    names = {"step": step, "mean": 1.0}
    for x, y in loader:
        exec("mean = 0.9 * mean + 0.1 * step(x, y, 1 / mean).item()", names | {"x": x, "y": y}, names)


def files():
    with open(f"{folder}/rank-{rank}", "w"):
        pass
    if rank == 0:
        os.mkdir(f"{folder}/began-{time.time_ns()}")
    each_epoch(lambda: ((batch, 10) for batch in loader))


class Saver:
    def save(self, history):
        with open(f"{folder}/saved", "a") as file:
            print(os.getpid(), *history[:1], file=file)


def history_of_rank_0():
    saver, history = None, []
    if rank == 0:
        saver = Saver()
    for epoch in range(epochs):
        for x, y in loader:
            step(x, y)
        if rank == 0:
            history.append(epoch)
        if saver is not None:
            saver.save(history)


globals()[kind]()
if rank == 0:
    save(model)
dist.destroy_process_group()
