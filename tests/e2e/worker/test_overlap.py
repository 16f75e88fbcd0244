"""A job that overlaps backward and reduction has the weights of a run without a launcher."""

from __future__ import annotations

from harness.events import job_events
from harness.sandbox import Sandbox
from support.ring_jobs import JOB, finish, run_alone, start_ring

SCRIPT = """
import os
import signal

import torch
import xxhash
from torch import nn
from torch.utils.data import TensorDataset

import reknit

torch.manual_seed(0)
W = 256
data = TensorDataset(torch.randn(390, W), torch.randint(10, (390,)))
layers = [nn.Linear(W, W), nn.BatchNorm1d(W), nn.ReLU(), nn.Dropout(0.2)]
for _ in range(4):
    layers += [nn.Linear(W, W), nn.ReLU()]
model = nn.Sequential(*layers, nn.Linear(W, 10))
optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)


def die(_gradient):
    open("died", "w").close()
    os.kill(os.getpid(), signal.SIGKILL)


state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=8, slots=4, epochs=2, seed=0):
        for x, y in step:
            hidden = model[:6](x)
            if ring.id == "n-1" and step.index >= 14 and not os.path.exists("died"):
                # The gradients of the later layers are already being reduced.
                hidden.register_hook(die)
            step.backward(nn.functional.cross_entropy(model[6:](hidden), y))
            if step.index == 20:
                # This does not change the tensor's version counter.
                model[-1].weight.grad.data.mul_(0.5)
        optimizer.step()
    weights = b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())
    print("RESULT", xxhash.xxh3_64_hexdigest(weights), flush=True)
"""


def test_overlap_matches_plain_run_when_worker_dies_in_backward_and_script_changes_gradient(
    sandbox: Sandbox,
) -> None:
    script = sandbox.script("train.py", SCRIPT)
    node = start_ring(sandbox, 3, "--overlap", script)
    assert finish(node) == run_alone(sandbox, script)
    assert job_events(sandbox, JOB).of("worker.exited", worker="n-1", code=-9)
    # Only a worker that had copied the gradient during backward can notice the change.
    assert "model.12.weight" in node.shown
    assert sandbox.json("ledger", "verify", "--job", JOB)["ok"]
