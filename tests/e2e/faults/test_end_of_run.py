"""Workers that finish at different times do not mistake each other's exit for a failure."""

from __future__ import annotations

from harness.sandbox import Sandbox
from support.ring_jobs import finish, start_ring

SCRIPT = """
import time
import torch
import reknit

data = torch.utils.data.TensorDataset(torch.randn(80, 4), torch.randn(80, 1))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    late_in_loop, late_after_loop = ring.id in ("n-0", "n-1"), ring.id in ("n-0", "n-2")
    for step in ring.steps(data, micro_batch=1, slots=4, epochs=1, seed=0):
        for x, y in step:
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
        time.sleep(0.1)
        if step.index == 19 and late_in_loop:
            time.sleep(1)
if late_after_loop:
    time.sleep(1)
"""


def test_run_completes_quietly_when_workers_finish_late(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)
    run = start_ring(sandbox, 4, "--checkpoint-every-steps=5", "train.py")
    finish(run)
    sandbox.assert_no_processes()

    kinds = {row["event"]["kind"] for row in sandbox.json("events")}
    assert kinds.isdisjoint({"ring.broken", "worker.failed"})
    ledger = sandbox.json("ledger", "verify")
    assert (ledger["ok"], ledger["outcome"], ledger["steps"]) == (True, "completed", 20)

    notices = [line for line in run.err if line.startswith("reknit: ")]
    assert any("samples/s" in line for line in notices), run.shown
    # These lines depend on the speed of the machine. Only a long run reports its goodput.
    prefixes = ("reknit: starting", "reknit: step ", "reknit:   goodput")
    progress = [line for line in notices if line.startswith(prefixes)]
    assert len(notices) - len(progress) <= 7, run.shown
    assert "\x1b" not in run.shown
