"""Runs the complete programs in README.md and docs/, which are the Python blocks that have a
title.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.state_directory import endpoint_file
from harness.waiting import TIMEOUT, until
from support.documentation import CodeBlock, code_blocks, program

TRAINING = program("docs/how-to/resume-with-state.md", "train.py")
SUBSCRIBER = program("docs/how-to/monitor-a-job.md", "watch_alerts.py")
NATS_CLIENT = program("docs/how-to/monitor-a-job.md", "subscribe.py")
# The secured job below runs the first two programs, and test_tutorial.py runs the third. A program
# that appears on several pages runs only once.
OTHER_PROGRAMS = {
    block.code: block
    for block in code_blocks("python")
    if block.title and block not in (TRAINING, SUBSCRIBER, NATS_CLIENT)
}


def other_machine(sandbox: Sandbox, name: str) -> dict[str, str]:
    """Return the environment of a machine that has its own state directory, and therefore no
    credentials.
    """
    return sandbox.env | {"REKNIT_HOME": f"{sandbox.home}-{name}"}


def start_subscriber(sandbox: Sandbox, env: dict[str, str], *args: str) -> Command:
    script = sandbox.script(SUBSCRIBER.title, SUBSCRIBER.code)
    return sandbox.spawn([sys.executable, script, *args], env=env)


@pytest.mark.parametrize("block", OTHER_PROGRAMS.values(), ids=str)
def test_program_completes(cluster: Sandbox, block: CodeBlock, tmp_path: Path) -> None:
    script = tmp_path / block.title
    script.write_text(block.code)
    if "reknit.join(" in block.code or "reknit.lease(" in block.code:
        cluster.call("run", "--ring", "--nproc-per-node=2", str(script))
    else:
        cluster.call("run", "--nproc-per-node=2", str(script), variables=WITH_TORCH)


def test_subscriber_receives_only_the_latest_run_without_credentials(cluster: Sandbox) -> None:
    """The first run fails and raises an alert.

    The second run of the job completes, and raises no alert.
    """
    for exit_code in (1, 0):
        script = cluster.script("exit.py", f"import sys; sys.exit({exit_code})")
        cluster.call("run", "--job", "twice", "--max-restarts", "0", str(script), code=exit_code)
        if exit_code:
            until(
                lambda: "job-failed" in cluster.call("alerts", "--job", "twice").shown,
                "the alert",
                TIMEOUT,
            )
        endpoint = str(endpoint_file(cluster.home))
        subscriber = start_subscriber(
            cluster, other_machine(cluster, "laptop"), "--job", "twice", "--nats", endpoint
        )
        assert subscriber.wait(TIMEOUT) == 0, subscriber.shown
        assert any(
            line.startswith("raised critical job-failed") for line in subscriber.out
        ) == bool(exit_code)


def test_documented_script_recovers_and_alerts_a_subscriber_in_a_secured_cluster(
    sandbox: Sandbox,
) -> None:
    """Follow the guides to `State`, secured clusters and alerts, with two nodes on one host."""
    sandbox.env |= WITH_TORCH
    sandbox.script(TRAINING.title, TRAINING.code)
    sandbox.call("secure", "init")
    sandbox.call("up")
    for arguments in (["lab"], ["viewer", "--job", "demo", "--role", "reader"]):
        [credentials] = sandbox.call("secure", "node", *arguments).out
        shutil.copy(credentials, sandbox.directory)

    flags = ("--nats", "lab.json", "--job", "demo", "--nnodes", "2", "--trust-network")
    script = ("--checkpoint-dir", "checkpoints", "train.py", "--epochs", "12")
    nodes = [
        sandbox.start("run", "--node", name, *flags, *script, env=other_machine(sandbox, name))
        for name in "ab"
    ]
    until(
        lambda: any("epoch 0:" in node.shown or node.process.poll() for node in nodes),
        "the first epoch",
        TIMEOUT,
    )
    subscriber = start_subscriber(
        sandbox, other_machine(sandbox, "laptop"), "--job", "demo", "--nats", "viewer.json"
    )

    victim = sandbox.json("status", "--job", "demo")["workers"][-1]
    os.kill(victim["pid"], signal.SIGKILL)
    subscriber.until("SIGKILL", TIMEOUT)
    assert any(
        line.startswith("raised ") and victim["worker"] in line for line in subscriber.out
    ), subscriber.shown
    for command in (*nodes, subscriber):
        assert command.wait(TIMEOUT) == 0, command.shown

    for command_line in (["status"], ["alerts", "--all"], ["events", "--area", "worker"]):
        assert "SIGKILL" in sandbox.call(*command_line, "--job", "demo").shown

    export = "checkpoints", "export", "--nats=lab.json", "--job=demo", "--to=model.safetensors"
    sandbox.call(*export, env=other_machine(sandbox, "a"))
    torch.nn.Linear(16, 1).load_state_dict(load_file(sandbox.directory / "model.safetensors"))
