"""A large state is verified only while it is loaded, so new processes fall back after damage."""

from __future__ import annotations

import os
import signal

import pytest

from harness.checkpoints import flip_tensor_bit, saved_checkpoints
from harness.job import reknit_run
from harness.sandbox import REKNIT, WITH_TORCH, Command, Sandbox
from harness.snapshots import damage_snapshots
from harness.waiting import TIMEOUT, until
from support.launcher_comparison import run, start

JOB = "large"
SCRIPT = "large_state"
FLAGS = f"--job={JOB}", "--checkpoint-dir=checkpoints", "--keep=9", "--max-restarts=0"
RING_SCRIPT = """
import os, torch, reknit
model = torch.nn.Linear(1, 1)
table = torch.zeros(40 * 2**20)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
steps, epochs = [], int(os.environ["EPOCHS"])
with reknit.join(reknit.State(model=model, optimizer=optimizer, table=table)) as ring:
    for step in ring.steps(torch.ones(2, 1), micro_batch=1, slots=1, epochs=epochs):
        for batch in step:
            step.backward(model(batch).sum())
        optimizer.step()
        table += 1
        steps.append(step.index)
print("RESULT", steps, bool((table == 2 * epochs).all()))
"""


def damage_checkpoint(sandbox: Sandbox, step: int, writer: str = "") -> None:
    checkpoints = saved_checkpoints(sandbox.directory / "checkpoints", JOB)
    (path,) = (checkpoint.path for checkpoint in checkpoints if checkpoint.step == step)
    flip_tensor_bit(path, writer)


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_damaged_snapshot_costs_no_further_restart(sandbox: Sandbox, device: str) -> None:
    launcher = reknit_run(1, "--max-restarts=1")
    job = start(sandbox, launcher, SCRIPT, "", STEPS="9", PAUSE_AT="7", DEVICE=device, **WITH_TORCH)
    until((sandbox.directory / "pid-0").exists, "the rank to pause", TIMEOUT)
    pid = int((sandbox.directory / "pid-0").read_text())
    damage_snapshots(pid, {6})
    sandbox.open("resumed")
    os.kill(pid, signal.SIGKILL)

    assert job.wait(TIMEOUT) == 0, job.shown
    assert "rank 0 failed to load step 6: the saved copy of model.0 is damaged" in job.shown
    assert "resuming after step 4 from memory" in job.shown
    assert job.out == ["rank 0 is exact"], job.shown


def test_nodes_fall_back_at_their_first_start_until_no_checkpoint_is_left(sandbox: Sandbox) -> None:
    def run_nodes(steps: int, *flags: str, code: int = 0) -> str:
        launcher = [*REKNIT, "run", "--nnodes=2", *FLAGS, *flags]
        nodes = [
            start(
                sandbox, [*launcher, f"--node={node}"], SCRIPT, "", STEPS=str(steps), **WITH_TORCH
            )
            for node in "ab"
        ]
        codes = [node.wait(TIMEOUT) for node in nodes]
        shown = "\n".join(node.shown for node in nodes)
        assert codes == [code] * 2, shown
        assert "is wrong" not in shown
        return shown

    run_nodes(4, "--checkpoint-every-steps=2")
    damage_checkpoint(sandbox, step=4, writer="rank1")
    shown = run_nodes(5, "--resume=latest")
    assert "rank 1 failed to load step 4" in shown
    assert "resuming after step 2 from checkpoint" in shown
    assert shown.count("is exact") == 2

    damage_checkpoint(sandbox, step=5, writer="rank0")
    damage_checkpoint(sandbox, step=2, writer="rank0")
    shown = run_nodes(6, "--resume=latest", code=1)
    assert "has no usable checkpoint" in shown
    assert "is exact" not in shown


def test_new_process_provides_the_frozen_weights_that_the_load_has_overwritten(
    sandbox: Sandbox,
) -> None:
    variables = {"FROZEN": "1", **WITH_TORCH}
    run(sandbox, reknit_run(1, *FLAGS), SCRIPT, "", STEPS="4", **variables)
    flip_tensor_bit(sandbox.directory / "checkpoints" / JOB / "base")

    job = run(sandbox, reknit_run(1, *FLAGS, "--resume=latest"), SCRIPT, "", STEPS="5", **variables)

    assert "failed to load step 4" in job.shown
    assert "uses the script's frozen weights" in job.shown
    assert "skipped" not in job.shown
    assert job.out == ["rank 0 is exact"], job.shown


def test_ring_worker_restarts_without_a_failure_and_falls_back(sandbox: Sandbox) -> None:
    sandbox.script("train.py", RING_SCRIPT)

    def train(epochs: int, *flags: str) -> Command:
        command = [*reknit_run(1, "--ring", *FLAGS, *flags), "train.py"]
        job = sandbox.spawn(command, variables={"EPOCHS": str(epochs), **WITH_TORCH})
        assert job.wait(TIMEOUT) == 0, job.shown
        return job

    train(1)
    train(2, "--resume=latest")
    damage_checkpoint(sandbox, step=4)
    job = train(3, "--resume=latest")

    assert "failed to load step 4" in job.shown
    assert "RESULT [2, 3, 4, 5] True" in job.shown
