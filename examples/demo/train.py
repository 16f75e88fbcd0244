"""The DDP script of `restart_mode.py`. With `--faults`, one gradient becomes NaN once."""

import argparse
import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import reknit

EPOCHS = 10
NAN_EPOCH = 7
STEP_SECONDS = 0.04


def disturb(loss: torch.Tensor, epoch: int, directory: Path) -> torch.Tensor:
    """Slow the step down so that the demo can be watched, and corrupt one loss after the kill."""
    time.sleep(STEP_SECONDS)
    marker = directory / "corrupted"
    if epoch != NAN_EPOCH or dist.get_rank() != 1 or marker.exists():
        return loss

    while not (directory / "killed").exists():  # This waits only on a very slow machine.
        time.sleep(0.1)
    marker.touch()
    print("\n>>> Rank 1 computes a NaN, as faulty hardware might.\n", flush=True)
    return loss * torch.nan


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--faults", type=Path, help="the directory in which the demo records faults")
options = parser.parse_args()

dist.init_process_group("gloo")
torch.manual_seed(0)
features = torch.randn(3840, 16)
data = TensorDataset(features, features.sum(1, keepdim=True))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=32, sampler=sampler)
layers = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 1))
model = DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

state = reknit.State(model=model, optimizer=optimizer)
for epoch in state.loop(range(EPOCHS)):
    sampler.set_epoch(epoch)
    for inputs, targets in state.loop(loader):
        loss = nn.functional.mse_loss(model(inputs), targets)
        if options.faults:
            loss = disturb(loss, epoch, options.faults)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        reknit.log(loss=loss)
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: loss {loss.item():.4f}", flush=True)

if dist.get_rank() == 0:
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    print(f"weights: {hashlib.sha256(weights.numpy()).hexdigest()[:32]}", flush=True)
dist.destroy_process_group()

if not options.faults:
    # Under torchrun, a thread of gloo occasionally aborts a rank while Python shuts down.
    os._exit(0)
