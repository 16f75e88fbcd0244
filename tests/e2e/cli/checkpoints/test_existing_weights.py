"""The guide's recipe starts a sharded model from the weights of another job."""

from __future__ import annotations

import re
from pathlib import Path

from harness.sandbox import WITH_TORCH, Sandbox

GUIDE = Path(__file__).parents[4] / "docs/how-to/checkpoints.md"

# The reference is a plain model, whose weights pass between the jobs through `torch.save`. All
# ranks use the same batch, so averaging their gradients is exact.
BUILD = """
import os
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
import reknit

def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 7), nn.Tanh(), nn.Linear(7, 1))

dist.init_process_group("gloo")
model = fully_shard(build())
"""
TRAIN = """
def train(model, optimizer):
    model(torch.linspace(-1, 1, 16).view(4, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()

is_finetuning = os.path.exists("base-weights")
optimizer = torch.optim.AdamW(model.parameters())
state = reknit.State(model=model, optimizer=optimizer)
for step in state.loop(range(5)):
    if is_finetuning and step == 3 and dist.get_rank() == 0 and not os.path.exists("crashed"):
        os.mkdir("crashed")
        os._exit(1)
    train(model, optimizer)

plain = build()
if is_finetuning:
    plain.load_state_dict(torch.load("plain.pt"))
plain_optimizer = torch.optim.AdamW(plain.parameters())
for _ in range(5):
    train(plain, plain_optimizer)
actual = [parameter.full_tensor() for parameter in model.parameters()]
torch.testing.assert_close(actual, list(plain.parameters()), rtol=0, atol=0)
if not is_finetuning:
    torch.save(plain.state_dict(), "plain.pt")
dist.destroy_process_group()
"""


def test_sharded_model_loads_an_export_at_another_size_and_resumes(sandbox: Sandbox) -> None:
    blocks = re.findall(r"```\w+\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    export, load = (block for block in blocks if "base-weights" in block)
    sandbox.script("base.py", BUILD + TRAIN)
    sandbox.script("finetune.py", BUILD + load + TRAIN)

    sandbox.call("run", "--job=base", "--max-restarts=0", "base.py", variables=WITH_TORCH)
    sandbox.call(*export.split()[1:])
    flags = "--job=finetune", "--nproc-per-node=2", "--max-restarts=1"
    shown = sandbox.call("run", *flags, "finetune.py", variables=WITH_TORCH).shown
    assert "resuming after step" in shown
