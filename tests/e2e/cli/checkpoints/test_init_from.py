"""A run that begins with other weights is the one whose script loads them itself."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch

from support.launchers import Place

SCRIPT = """
import sys
import torch
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import TensorDataset
import reknit

epochs, result, *weights = sys.argv[1:]
torch.manual_seed(0)
data = TensorDataset(torch.randn(64, 4), torch.randn(64, 1))
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
if weights:
    model.load_state_dict(torch.load(weights[0]))
average = AveragedModel(model)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
with reknit.join() as ring:
    ring.track(model=model, optimizer=optimizer, average=average)
    for step in ring.steps(data, micro_batch=8, slots=4, epochs=int(epochs), seed=0):
        for x, y in step:
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
        average.update_parameters(model)
    ring.save([model.state_dict(), average.state_dict()], result)
"""


RUN = ("run", "--job", "t", "--node", "n", "--nproc-per-node", "2")


def alone(place: Place, epochs: str) -> None:
    command = [sys.executable, str(place.folder / "train.py"), epochs, f"alone{epochs}.pt", "plain.pt"]
    subprocess.run(command, check=True, cwd=place.folder, env=place.env | {"OMP_NUM_THREADS": "1"}, timeout=60)


def begin(place: Place) -> str:
    """Two epochs by two workers, from weights in a file; what was shown."""
    torch.manual_seed(7)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
    torch.save({"state_dict": model.state_dict()}, place.folder / "w.pt")
    torch.save(model.state_dict(), place.folder / "plain.pt")
    script = str(place.script("train.py", SCRIPT))
    return place.call(*RUN, "--init-from", "w.pt", script, "2", "ring2.pt").shown


def same(place: Place, epochs: str) -> bool:
    ours, theirs = (torch.load(place.folder / f"{who}{epochs}.pt") for who in ("ring", "alone"))
    return all(torch.equal(a[name], b[name]) for a, b in zip(ours, theirs, strict=True) for name in b)


def test_the_same_bits_as_with_weights_that_the_script_loads(place: Place) -> None:
    shown = begin(place)
    assert "model began with the weights in" in shown
    assert "so did average, which were copies" in shown
    alone(place, "2")
    assert same(place, "2")


@pytest.mark.slow
def test_a_run_that_goes_on_needs_the_file_no_more(place: Place) -> None:
    begin(place)
    [submitted] = [r["event"] for r in place.json("events", "--job", "t") if r["event"]["kind"] == "job.submitted"]
    weights = place.folder / "w.pt"
    assert (submitted["init_from"], len(submitted["init_digest"])) == (str(weights), 32)
    weights.unlink()
    resumed = place.call(*RUN, "--resume", "latest", "train.py", "3", "ring3.pt")
    assert "began with" not in resumed.shown
    alone(place, "3")
    assert same(place, "3")
    gone = place.call("run", "--job", "u", "--init-from", "w.pt", "train.py", "2", "x.pt", code=2)
    assert "there is no file or folder" in gone.shown
