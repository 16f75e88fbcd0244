"""Trains on each kind of loader in turn. With KILL=1, the process dies twice per loader: in mid-epoch and in an epoch's first step."""
import os, random, signal
from pathlib import Path
import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
import reknit

class Augmented(Dataset):
    def __len__(self):
        return 48

    def __getitem__(self, index):
        return index / 48 + 0.1 * (torch.randn(4) + random.random() + np.random.rand())

class Stream(IterableDataset):
    def __iter__(self):
        return (torch.full((4,), index / 48) for index in random.Random(1).sample(range(48), 48))

for seed in (torch.manual_seed, random.seed, np.random.seed):
    seed(0)
loaders = {
    "shuffle": DataLoader(Augmented(), 12, shuffle=True),
    "generator": DataLoader(Augmented(), 12, shuffle=True, generator=torch.Generator().manual_seed(0)),
    "workers": DataLoader(Augmented(), 12, shuffle=True, num_workers=2, multiprocessing_context="fork"),
    "stateful": StatefulDataLoader(Augmented(), 12, shuffle=True),
    "stream": DataLoader(Stream(), 12),
}
model = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.5)
state = reknit.State(model=model, optimizer=optimizer, step=0, losses={name: [] for name in loaders}, snapshot_every=1)
for name in state.loop(list(loaders)):
    for epoch in state.loop(range(3)):
        for x in state.loop(loaders[name]):
            loss = (model(x) - 1).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            state.losses[name].append(loss.item())
            state.step += 1
            marker = Path(f"killed-{state.step}")
            if os.environ.get("KILL") and state.step % 12 in (7, 9) and not marker.exists():  # Each loader has 12 steps.
                marker.touch()
                os.kill(os.getpid(), signal.SIGKILL)
for name, losses in state.losses.items():
    print(name, losses)
