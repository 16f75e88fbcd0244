"""One training for each of LOADERS, with EPOCHS of six batches, and an optimizer step every ACCUMULATE batches.

The steps in KILL_AT and STOP_AT end once with SIGKILL or SIGTERM. The script itself omits the steps in OMIT.
"""

import hashlib
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import reknit

EPOCHS = int(os.environ.get("EPOCHS", "3"))
BATCHES = 6
if "RANK" in os.environ:
    dist.init_process_group("gloo")


def listed(name):
    return [int(step) for step in os.environ.get(name, "").split(",") if step]


def interrupt(step):
    marker = Path(f"interrupted-{step}")
    for name, number in ("KILL_AT", signal.SIGKILL), ("STOP_AT", signal.SIGTERM):
        if step in listed(name) and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), number)


class CountsEpochs:
    """Derives its order from a counter that advances with the first batch, as Fabric's loaders do."""

    def __init__(self, data):
        self.loader = DataLoader(data, 2, sampler=DistributedSampler(data, 1, 0))
        self.epoch = 0

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        self.loader.sampler.set_epoch(self.epoch)
        self.epoch += 1
        yield from self.loader


def create_loader(kind):
    data = torch.randn(2 * BATCHES, 4)
    if kind == "list":
        return list(data.chunk(BATCHES))
    if kind == "wrapper":
        return CountsEpochs(data)
    if kind == "generator":
        return DataLoader(data, 2, shuffle=True, generator=torch.Generator().manual_seed(1))
    if kind == "accelerate":
        from accelerate.data_loader import prepare_data_loader

        return prepare_data_loader(DataLoader(data, 2, shuffle=True), use_seedable_sampler=True)
    if kind == "stateful":
        from torchdata.stateful_dataloader import StatefulDataLoader

        return StatefulDataLoader(data, 2, shuffle=True)
    workers = int(kind in ("workers", "persistent"))
    return DataLoader(data, 2, shuffle=True, num_workers=workers, persistent_workers=kind == "persistent")


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
loaders = [create_loader(kind) for kind in os.environ["LOADERS"].split(",")]
state = reknit.State(model=model, optimizer=optimizer, trained=0, epochs=0, snapshot_every=1)
accumulate = int(os.environ["ACCUMULATE"])
consumed = 0
digests = []
for loader in loaders:
    for _ in state.loop(range(EPOCHS)):
        for batch in state.loop(loader):
            consumed += 1
            if consumed in listed("OMIT"):
                continue
            if state.trained % accumulate == 0:
                optimizer.zero_grad()
            model(batch).square().mean().backward()
            state.trained += 1
            if state.trained % accumulate == 0:
                optimizer.step()
            interrupt(state.trained)
        state.epochs += 1
    values = [(parameter.tolist(), parameter.grad.tolist()) for parameter in model.parameters()]
    digests.append(hashlib.sha256(repr(values).encode()).hexdigest()[:8])
print(f"RESULT {'-'.join(digests)} trained={state.trained} epochs={state.epochs}")
