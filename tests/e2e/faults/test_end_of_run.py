"""Workers that finish at different times do not mistake each other's exit for a failure."""

from __future__ import annotations

import signal

import pytest

from harness.sandbox import Sandbox
from harness.waiting import until
from support.ring_jobs import finish, start_ring
from support.runs.failover_job import FailoverJob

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


SAVING_SCRIPT = """
import os, pathlib, time
import torch
import reknit

node = os.environ["NODE"]
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    for step in ring.steps(torch.ones(16, 4), micro_batch=1, slots=4):
        for batch in step:
            step.backward(model(batch).mean())
        optimizer.step()
if ring.is_main_process:
    pathlib.Path(f"saving-{node}").touch()
    while not pathlib.Path("may-save").exists():
        time.sleep(0.02)
    if pathlib.Path("is-full").exists():
        raise OSError("the disk is full")
    pathlib.Path("result").touch()
"""


@pytest.mark.parametrize("fault", ["none", "kill", "sigterm", "exception"])
def test_no_node_reports_success_before_the_main_process_has_saved(
    sandbox: Sandbox, fault: str
) -> None:
    job = FailoverJob(sandbox, "ring")
    job.flags = ["--ring", "--nnodes=2"]
    sandbox.script("train.py", SAVING_SCRIPT)
    launchers = {node: job.start(node) for node in "ab"}
    (marker,) = until(lambda: list(sandbox.directory.glob("saving-*")), "the main process")
    main = marker.name[-1]
    other = launchers["b" if main == "a" else "a"]
    other.until(f"waiting for the rest of the script on {main}")
    if fault == "none":  # A node that starts now must wait too.
        other = job.start("c")
        other.until(f"waiting for the rest of the script on {main}")

    if fault == "kill":
        job.kill_node(main)
        other.until("repeating the command")
        sandbox.open("may-save")
        launchers[main] = job.start(main)
    elif fault == "sigterm":
        launchers[main].signal(signal.SIGTERM)
    else:
        if fault == "exception":
            sandbox.open("is-full")
        sandbox.open("may-save")
    codes = launchers[main].wait(), other.wait()
    if fault in ("sigterm", "exception"):
        assert 0 not in codes, job.describe()
        assert "the same command with this --job continues" in other.shown
        (sandbox.directory / "is-full").unlink(missing_ok=True)
        sandbox.open("may-save")
        codes = tuple(command.wait() for command in [job.start(node) for node in "ab"])
    assert codes == (0, 0), job.describe()
    assert (sandbox.directory / "result").exists()
