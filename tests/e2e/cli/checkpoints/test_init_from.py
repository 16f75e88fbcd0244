"""``--init-from`` gives the same result as a script that loads the weights itself."""

from __future__ import annotations

import subprocess
import sys

import torch

from harness.sandbox import Sandbox
from support.ring_jobs import results
from support.runs.probes import events

SCRIPT = """
import random, sys
import numpy as np
import torch
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import TensorDataset
import reknit

def draw():
    return f"{random.random()} {np.random.rand()} {float(torch.rand(()))}"

unseeded = draw()
epochs, result, *weights = sys.argv[1:]
torch.manual_seed(0)
data = TensorDataset(torch.randn(64, 4), torch.randn(64, 1))
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
if weights:
    model.load_state_dict(torch.load(weights[0])["state_dict"])
average = AveragedModel(model)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
state = reknit.State(model=model, optimizer=optimizer, average=average)
with reknit.join(state) as ring:
    print("RESULT start", ring.job, ring.run, unseeded, flush=True)
    for step in ring.steps(data, micro_batch=8, slots=4, epochs=int(epochs), seed=0):
        before = draw()
        for x, y in step:
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
        average.update_parameters(model)
        print("RESULT step", step.index, before, draw(), flush=True)
    ring.save([model.state_dict(), average.state_dict()], result)
"""


def test_init_from_matches_loading_in_the_script_and_is_not_needed_to_resume(
    sandbox: Sandbox,
) -> None:
    torch.manual_seed(7)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
    weights = sandbox.directory / "w.pt"
    torch.save({"state_dict": model.state_dict()}, weights)
    sandbox.script("train.py", SCRIPT)
    baseline = [sys.executable, "train.py", "3", "expected.pt", "w.pt"]
    subprocess.run(
        baseline, check=True, cwd=sandbox.directory, env=sandbox.env | {"OMP_NUM_THREADS": "1"}
    )

    run = ("run", "--ring", "--job", "t", "--nproc-per-node", "2")
    first = sandbox.call(*run, "--init-from", "w.pt", "train.py", "2", "unused.pt")
    (submitted,) = events(sandbox, "t", "job.submitted")
    assert (submitted["init_from"], len(submitted["init_digest"])) == (str(weights), 32)
    weights.unlink()
    resumed = sandbox.call(*run, "--resume", "latest", "train.py", "3", "actual.pt")
    actual, expected = (
        torch.load(sandbox.directory / name) for name in ("actual.pt", "expected.pt")
    )
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)

    # The run's name and unseeded random numbers are equal on all workers and after the resume.
    printed = results(first.shown) | results(resumed.shown)
    assert sorted(line.split()[0] for line in printed) == ["start"] + ["step"] * 6, printed

    rejected = sandbox.call("run", "--job=u", "--init-from=w.pt", "train.py", "2", "x.pt", code=2)
    assert "w.pt" in rejected.shown
