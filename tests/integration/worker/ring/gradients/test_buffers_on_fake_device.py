"""Tests how module buffers are combined on the fake device.

The test runs in a subprocess, because the device cannot be unregistered.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from support.documentation import ROOT

SCRIPT = """
import torch
import reknit
import support.fake_device

class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 1)
        self.register_buffer("total", torch.zeros(2))
        self.register_buffer("average", torch.zeros(2))
        self.register_buffer("constant", torch.ones(2))

    def forward(self, inputs):
        self.total.add_(inputs.sum(0))
        self.average.add_(inputs.mean(0))
        return super().forward(inputs)

data = torch.arange(16.0).view(8, 2)
model = Model().to("fake")
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    ring.merge("model.total", "sum")
    ring.merge("model.average", "mean")
    for step in ring.steps(data, micro_batch=2, slots=4, epochs=3):
        for batch in step:
            step.backward(model(batch.to("fake")).mean())
        optimizer.step()

assert {buffer.device.type for buffer in model.buffers()} == {"fake"}
assert torch.equal(model.total.cpu(), 3 * data.sum(0))
assert torch.equal(model.average.cpu(), 3 * data.mean(0))
assert torch.equal(model.constant.cpu(), torch.ones(2))
"""


@pytest.mark.slow
def test_buffers_are_combined_on_their_device() -> None:
    subprocess.run([sys.executable, "-c", SCRIPT], cwd=ROOT / "tests", check=True)


SPARE_SCRIPT = """
import torch
from support.fake_device import counters
from support.worker.gradients import compute, gradients_of, sum_and_apply

def build():
    model = torch.nn.Sequential(torch.nn.Linear(2, 1), torch.nn.Identity()).to("fake")
    model[1].register_buffer("late", None)
    return model, gradients_of(model, 7, {"*.late": "mean"}, block_size=2)

def run(slot):
    model[1].late = torch.full((2,), float(slot)).to("fake")
    model(model[1].late).sum().backward()

(model, worker), (idle, spare) = build(), build()
for slots in ([5, 6], [0, 1, 2, 3], [4]):
    before = counters["syncs"]
    assert compute(worker, slots, run) == []
    assert counters["syncs"] == before + 1
spare.adopt_layout(worker.shape.schema)
assert sum_and_apply(worker, spare) == [(1.5, 7)] * 2
assert counters["syncs"] == before + 1
assert idle[1].late.device.type == "fake"
assert idle[1].late.cpu().tolist() == idle[0].weight.grad[0].cpu().tolist() == [3, 3]
"""


@pytest.mark.slow
def test_spare_creates_buffer_on_the_device_after_a_recovery_with_one_wait_per_attempt() -> None:
    subprocess.run([sys.executable, "-c", SPARE_SCRIPT], cwd=ROOT / "tests", check=True)
