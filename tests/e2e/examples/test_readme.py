"""Runs the `reknit` commands of the README in order."""

from __future__ import annotations

import os
import shlex
import signal

from harness.sandbox import Sandbox
from harness.waiting import until
from support.documentation import ROOT, code_blocks
from support.ring_trainer import Training


def readme_commands() -> list[list[str]]:
    blocks = [block for block in code_blocks("shell") if block.page == "README.md"]
    lines = [line for block in blocks for line in block.code.splitlines()]
    return [shlex.split(line, comments=True)[1:] for line in lines if line.startswith("reknit ")]


def test_commands_train_alert_scale_and_stop(sandbox: Sandbox) -> None:
    up, run, status, alerts, scale, stop, down = readme_commands()
    (sandbox.directory / "examples").symlink_to(ROOT / "examples")
    sandbox.call(*up)
    job = sandbox.start(*run, "--epochs=100000")  # The training must outlast the other commands.
    job.until("samples/s")

    def active_workers() -> list[int]:
        workers = sandbox.json(*status)["workers"]
        return [worker["pid"] for worker in workers if worker["state"] == "active"]

    subscriber = sandbox.start(*alerts)
    os.kill(active_workers()[0], signal.SIGKILL)
    subscriber.until("worker-lost")
    sandbox.call(*scale)
    until(lambda: len(active_workers()) == 2, "two workers", every=1.0)
    sandbox.call(*stop)
    job.wait()
    assert "latest checkpoint at step" in job.shown
    sandbox.call(*down)
    sandbox.assert_no_processes()


def test_replacement_of_torchrun_trains_a_trainer_without_accumulation(sandbox: Sandbox) -> None:
    (diff,) = [block for block in code_blocks("diff") if block.page == "README.md"]
    _, _, _, *flags, _ = shlex.split(diff.code.splitlines()[1])
    expected = Training(sandbox, "python", arguments={"gradient_accumulation_steps": 3})
    training = Training(
        sandbox, "ring", arguments={"gradient_accumulation_steps": 1}, FAULTS="main:forward:5"
    )
    command = sandbox.start("run", *flags, training.script, variables=training.variables)
    assert "like --slots" not in training.wait(command)
    training.assert_equals(expected.run_with_python())
