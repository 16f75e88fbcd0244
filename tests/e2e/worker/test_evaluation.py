"""A job in which a worker hangs during an evaluation."""

from __future__ import annotations

from harness.events import job_events
from harness.sandbox import Sandbox
from support.ring_jobs import JOB, finish, run_alone, start_ring

# The other worker starts to evaluate only after n-1 hangs.
SCRIPT = """
import pathlib, time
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


def held(batch):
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
            print("RESULT middle", ring.evaluate(data, held, micro_batch=4)["mse"].hex())
    found = ring.evaluate(data, measure, micro_batch=4, name="end")
    print("RESULT end", found["mse"].hex(), flush=True)
"""


def test_worker_is_evicted_when_it_hangs_in_evaluation(sandbox: Sandbox) -> None:
    script = sandbox.script("train.py", SCRIPT)
    node = start_ring(sandbox, 2, "--stuck-after=5", script)
    assert finish(node) == run_alone(sandbox, script)
    evictions = job_events(sandbox, JOB).of("world.changed", removed=["n-1"], status="running")
    assert evictions, node.shown
    sandbox.assert_no_processes()
