"""A checkpoint of either mode initializes a run in the other, together with its optimizer state."""

from __future__ import annotations

from harness.sandbox import WITH_TORCH, Sandbox

# Each run also trains plain copies of its models, which load the previous run's copies with torch's
# own functions. All ranks use the same batch, so averaging their gradients is exact.
SCRIPT = """
import os
import sys
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
import reknit

run = int(sys.argv[1])
is_ring, names = run != 1, ("replicated", "sharded")
x = torch.linspace(-1, 1, 16).view(4, 4)
if not is_ring:
    dist.init_process_group("gloo")


def build(name, wrap):
    torch.manual_seed(10 * run + names.index(name))
    model = wrap(nn.Sequential(nn.Linear(4, 1201), nn.Tanh(), nn.Linear(1201, 1)))
    return model, torch.optim.AdamW(model.parameters(), lr=0.01 * (run + 1))


def train(model, optimizer):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()


wrappers = [nn.parallel.DistributedDataParallel, fully_shard]
if is_ring:
    wrappers = [lambda model: model] * 2
pairs = [build(name, wrap) for name, wrap in zip(names, wrappers)]
state = reknit.State(
    replicated=pairs[0][0], first=pairs[0][1], sharded=pairs[1][0], second=pairs[1][1], steps=0
)
if is_ring:
    with reknit.join(state) as ring:
        for step in ring.steps([0] * 3, micro_batch=1, slots=1):
            for _ in step:
                step.backward(sum(model(x).square().mean() for model, _ in pairs))
            for _, optimizer in pairs:
                optimizer.step()
            state.steps += 1
else:
    for _ in state.loop(range(3)):
        for pair in pairs:
            train(*pair)
        state.steps += 1
assert state.steps == 3

for name, (model, _) in zip(names, pairs):
    plain, optimizer = build(name, lambda model: model)
    if run:
        saved = torch.load(f"{name}{run - 1}.pt")
        plain.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        optimizer.param_groups[0]["lr"] = 0.01 * (run + 1)
    for _ in range(3):
        train(plain, optimizer)
    actual = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    torch.testing.assert_close(actual, list(plain.parameters()), rtol=0, atol=0)
    if os.environ.get("RANK", "0") == "0":
        saved = {"model": plain.state_dict(), "optimizer": optimizer.state_dict()}
        torch.save(saved, f"{name}{run}.pt")
if not is_ring:
    dist.destroy_process_group()
"""


def test_ring_mode_initializes_ddp_and_fsdp_which_initialize_ring_mode(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)
    for run, flag in enumerate(("--ring", "--nproc-per-node=2", "--ring")):
        source = ("--init-from", f"saved/job{run - 1}") if run else ()
        flags = (flag, f"--job=job{run}", "--checkpoint-dir=saved", "--max-restarts=0", *source)
        variables = {} if flag == "--ring" else WITH_TORCH
        shown = sandbox.call("run", *flags, "train.py", str(run), variables=variables).shown
        assert ("loaded the state of second for 4 of 4 parameters" in shown) == bool(run)
