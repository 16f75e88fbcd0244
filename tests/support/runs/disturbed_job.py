"""Starts and inspects ring mode jobs that run `disturbed_ring.py`."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from harness.checkpoints import readable_checkpoints
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.faulty_file_system import FaultyFileSystem
from support.ring_jobs import JOB

SCRIPT = Path(__file__).parents[1] / "scripts/disturbed_ring.py"
GATE = "AT THE GATE"


def start_on(sandbox: Sandbox, storage: FaultyFileSystem, *flags: str, **variables: str) -> Command:
    command = [
        "run",
        "--ring",
        f"--job={JOB}",
        "--nproc-per-node=2",
        f"--checkpoint-dir={storage.path}",
        *flags,
    ]
    node = sandbox.start(*command, str(SCRIPT), wrap=storage.wrap, env=sandbox.env | variables)
    until(lambda: node.shown.count(GATE) == 2, "both workers to reach the gate", TIMEOUT)
    return node


def saved_step(directory: Path) -> int:
    return max((item.step for item in readable_checkpoints(directory, JOB)), default=0)


def kill_workers(sandbox: Sandbox) -> None:
    for file in sandbox.directory.glob("pid-*"):
        os.kill(int(file.name.removeprefix("pid-")), signal.SIGKILL)
