"""Jobs whose workers disagree.

The reference is the same script without a launcher and without faults.
"""

from __future__ import annotations

import pytest

from harness.events import EventLog, job_events
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.ring_jobs import JOB, finish, run_alone, start_ring

# The steps are slow until the file `gate` exists. FAULTS maps workers to what is wrong with them.
SCRIPT = """
import hashlib, json, os, pathlib, random, time
import torch, torch.nn.functional as F
from torch import nn
import reknit

torch.manual_seed(0)
features, labels = torch.randn(480, 12), torch.randint(4, (480,))

class Rows:
    order = list(range(480))

    def __len__(self):
        return 480

    def __getitem__(self, index):
        return features[self.order[index]], labels[self.order[index]]

rows, system_generator = Rows(), random.SystemRandom()
hidden = [nn.Linear(12, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Dropout(0.1)]
model = nn.Sequential(*hidden, nn.Linear(32, 4))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
epochs = int(os.environ.get("EPOCHS", "25"))
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    fault = json.loads(os.environ.get("FAULTS", "{}")).get(ring.id)
    if fault == "swapped":
        rows.order[7], rows.order[400] = 400, 7
    for step in ring.steps(rows, micro_batch=8, slots=6, epochs=epochs, seed=0):
        if fault == "reordered" and step.index == 1:
            rows.order.reverse()
        for x, y in step:
            pathlib.Path("training").touch()
            if fault == "arithmetic":
                x = x * (1 + 1e-6)
            if fault == "unseeded":
                x = x + 1e-3 * system_generator.random()
            output = model(x)
            if not os.path.exists("gate"):
                time.sleep(0.25)
            step.backward(F.cross_entropy(output, y))
        optimizer.step()
    states = (model.state_dict(), *optimizer.state.values())
    content = b"".join(tensor.numpy().tobytes() for state in states for tensor in state.values())
    print("RESULT", hashlib.sha256(content).hexdigest(), flush=True)
"""
FLIP_BIT = ("debug", "chaos", "flip-bit", "--job", JOB)


@pytest.fixture(autouse=True)
def _script(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)


def follow_training(sandbox: Sandbox, node: Command) -> EventLog:
    until(
        lambda: (sandbox.directory / "training").exists() or node.process.poll() is not None,
        "the first step",
        TIMEOUT,
    )
    assert node.process.poll() is None, node.shown
    return job_events(sandbox, JOB, follow=True)


def test_workers_with_different_data_or_arithmetic_are_evicted(sandbox: Sandbox) -> None:
    """The faults show at registration, in step 0 and in step 1."""
    sandbox.open("gate")
    sandbox.env["EPOCHS"] = "5"
    baseline = run_alone(sandbox, "train.py")
    faults = '{"n-1": "swapped", "n-2": "arithmetic", "n-3": "reordered"}'
    assert finish(start_ring(sandbox, 5, "train.py", FAULTS=faults)) == baseline
    events = job_events(sandbox, JOB)
    assert sorted(event["worker"] for event in events.of("world.refused")) == ["n-1", "n-2", "n-3"]
    assert "7, 400" in events.of("world.refused", worker="n-1")[0]["reason"]
    assert {(event["worker"], event["what"]) for event in events.of("worker.diverged")} == {
        ("n-2", "gradient"),
        ("n-3", "data"),
    }


def test_unseeded_generator_is_only_reported_but_a_different_thread_count_is_rejected(
    sandbox: Sandbox,
) -> None:
    flags = ("--nnodes=1:2", "--last-call=0")
    faults = '{"n-0": "unseeded", "n-1": "unseeded"}'
    first = start_ring(sandbox, 2, *flags, "--threads=1", "train.py", FAULTS=faults)
    events = follow_training(sandbox, first)
    events.wait_for("monitor.alert", alert="run-nondeterministic")
    assert "--allow-chaos" in sandbox.call(*FLIP_BIT, "--worker", "n-0", code=2).shown

    second = start_ring(sandbox, 1, *flags, "--threads=2", "train.py", node="b")
    assert second.wait() != 0, second.shown
    assert "numerics.threads" in second.shown
    sandbox.call("stop", "--job", JOB)
    finish(first, 143)

    inexact = sandbox.json("status", "--job", JOB)["inexact"]
    assert inexact.keys() == {""}, "a worker was blamed"
    assert "its own random generator" in inexact[""]
    assert {event["worker"] for event in events.of("world.refused")} == {"b-0"}
