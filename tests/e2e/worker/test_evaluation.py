"""Jobs in which a worker hangs during an evaluation."""

from __future__ import annotations

import pytest

from harness.events import job_events
from harness.sandbox import Sandbox
from support.ring_jobs import JOB, finish, run_alone, start_ring

# The argument selects the evaluation in which n-1 hangs. The other workers start to evaluate once
# it does.
SCRIPT = """
import pathlib, sys, time
import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset
import reknit

mark = pathlib.Path("n-1.held")
torch.manual_seed(0)
x = torch.randn(96, 4)
data = TensorDataset(x, x.sum(1, keepdim=True))
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)


def held(batch, which="middle"):
    if sys.argv[1] == which:
        if ring.id == "n-1" and not mark.exists():
            mark.touch()
            time.sleep(10000)
        while not mark.exists():
            time.sleep(0.01)
    return measure(batch)


def measure(batch):
    inputs, targets = batch
    return {"mse": F.mse_loss(model(inputs), targets)}


state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=4, slots=4, epochs=3, seed=0):
        for inputs, targets in step:
            step.backward(F.mse_loss(model(inputs), targets))
        optimizer.step()
        if step.index == 5:
            print("RESULT middle", ring.evaluate(data, held, micro_batch=4)["mse"].hex(), flush=True)
    found = ring.evaluate(data, lambda batch: held(batch, "last"), micro_batch=4, name="end")
    print("RESULT end", found["mse"].hex(), flush=True)
"""


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    sandbox = Sandbox(tmp_path_factory.mktemp("baseline"))
    return run_alone(sandbox, sandbox.script("train.py", SCRIPT), "none")


def test_worker_is_evicted_when_it_hangs_in_evaluation(
    sandbox: Sandbox, baseline: set[str]
) -> None:
    node = start_ring(
        sandbox, 2, "--stuck-after", "5", sandbox.script("train.py", SCRIPT), "middle"
    )
    assert finish(node) == baseline
    assert job_events(sandbox, JOB).of("world.changed", removed=["n-1"], status="running"), (
        node.shown
    )
    sandbox.assert_no_processes()


def test_job_fails_with_stack_when_worker_hangs_after_last_step(
    sandbox: Sandbox, baseline: set[str]
) -> None:
    node = start_ring(sandbox, 2, "--stuck-after", "5", sandbox.script("train.py", SCRIPT), "last")
    assert finish(node, code=1) == baseline
    assert "time.sleep(10000)" in node.shown
    sandbox.assert_no_processes()
