"""A DDP script whose gradient is huge once, in the step SPIKE_AT. Only the last rank logs the loss."""

import hashlib
import os
from pathlib import Path

import torch
import torch.distributed as dist

import reknit


def happens_once(variable: str, step: int) -> bool:
    if not is_last_rank or os.environ.get(variable) != str(step) or Path(variable).exists():
        return False
    Path(variable).touch()
    return True


dist.init_process_group("gloo")
is_last_rank = dist.get_rank() == dist.get_world_size() - 1
torch.manual_seed(dist.get_rank())
network = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
model = torch.nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
state = reknit.State(model=model, optimizer=optimizer)
for step in state.loop(range(1, int(os.environ["STEPS"]) + 1)):
    inputs = torch.randn(32, 16)
    loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
    (loss * (1e4 if happens_once("SPIKE_AT", step) else 1)).backward()
    optimizer.step()
    optimizer.zero_grad()
    if is_last_rank:
        reknit.log(loss=loss)

if is_last_rank:
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    print("RESULT", hashlib.sha256(weights.numpy().tobytes()).hexdigest())
dist.destroy_process_group()
