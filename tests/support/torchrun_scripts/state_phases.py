"""Two phases of training whose loops depend on declared state. The process kills itself at each step in KILL_AT."""

import os
import random
import signal
from pathlib import Path

import numpy as np
import torch

import reknit

torch.manual_seed(0)
random.seed(0)
model, head, average = torch.nn.Linear(4, 4), torch.nn.Linear(4, 4), torch.zeros(4)
optimizer = torch.optim.AdamW(model.parameters())
data, names, generator = torch.randn(6, 4), list(range(6)), np.random.default_rng(0)
state = reknit.State(
    model=model,
    head=head,
    optimizer=optimizer,
    averages=(average,),
    names=names,
    rng=generator,
    step=0,
    snapshot_every=1,
)


def step(index, offset=0.0):
    head(model(data[index] + offset)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    average.lerp_(model.bias.detach(), 0.1)
    state.step += 1
    marker = Path(f"killed-{state.step}")
    if str(state.step) in os.environ.get("KILL_AT", "").split(",") and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


for _ in state.loop(range(2)):
    for index in state.loop(generator.permutation(6)):
        step(index)
    random.shuffle(names)
    for index in state.loop(names):
        step(index)

offset = torch.rand(())
optimizer.add_param_group({"params": head.parameters()})
state.scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
for number in state.loop(range(state.step, 32)):
    step(number % 6, offset)
    state.scheduler.step()

print("RESULT", state.step, [tensor.tolist() for tensor in (*model.parameters(), *head.parameters(), average)])
