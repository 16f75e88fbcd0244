"""Installs the wheel in a new environment and follows docs/quickstart.md there.

The quickstart's Trainer needs extras, so the script of the guide to `State` takes its place.

`make test-wheel` runs this file.

pytest does not collect this file by default, because it downloads all dependencies. WHEEL_PYTHON
selects the interpreter of the new environment.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from harness.sandbox import Command, Sandbox
from support.documentation import ROOT, code_blocks, program
from support.runs.probes import poll

pytestmark = pytest.mark.timeout(3600)

QUICKSTART = "docs/quickstart.md"
STATE_GUIDE = "docs/how-to/resume-with-state.md"
TIMEOUT = 600.0  # Only reached if the check fails.
SAVE_REFERENCE = """
if sampler.rank == 0:
    torch.save(model.module.state_dict(), "reference.pt")

import os
os._exit(0)  # Under torchrun, gloo can abort a finalizing process, or block it in Python 3.14.
"""
COMPARE_WITH_REFERENCE = """
import torch
from safetensors.torch import load_file

model = torch.nn.Linear(16, 1)
model.load_state_dict(load_file("model.safetensors"))
torch.testing.assert_close(model.state_dict(), torch.load("reference.pt"), rtol=0, atol=0)
"""


@pytest.fixture
def installed(sandbox: Sandbox) -> Iterator[Sandbox]:
    """Provide a sandbox whose commands come from a new environment that contains the wheel and its
    dependencies.
    """
    sandbox.env = {
        name: value for name, value in sandbox.env.items() if not name.startswith("PYTHON")
    }
    # pytest would keep its own temporary directory, and an environment with torch can have several
    # gigabytes.
    with tempfile.TemporaryDirectory(prefix="wheel-") as path:
        dist, venv = Path(path, "dist"), Path(path, "venv")
        subprocess.run(
            [sys.executable, "-m", "build", "--outdir", dist, ROOT], env=sandbox.env, check=True
        )
        [wheel] = dist.glob("*.whl")
        python = os.environ.get("WHEEL_PYTHON", sys.executable)
        subprocess.run([python, "-m", "venv", venv], env=sandbox.env, check=True)
        subprocess.run(
            [venv / "bin/pip", "install", "-c", ROOT / "constraints.txt", wheel],
            env=sandbox.env,
            check=True,
        )
        sandbox.env["PATH"] = f"{venv / 'bin'}:{os.defpath}"
        [package] = call(sandbox, "python", "-c", "import reknit; print(reknit.__file__)").out
        assert Path(package).is_relative_to(venv)
        yield sandbox


def start(sandbox: Sandbox, *words: str) -> Command:
    sandbox.commands.append(Command(sandbox, list(words), sandbox.env, subprocess.PIPE))
    return sandbox.commands[-1]


def call(sandbox: Sandbox, *words: str) -> Command:
    command = start(sandbox, *words)
    assert command.wait(TIMEOUT) == 0, command.shown
    return command


def reknit_commands(page: str) -> list[list[str]]:
    """Return the words of the page's `reknit` commands, in order."""
    lines = [
        line
        for block in code_blocks("bash")
        if block.page == page
        for line in block.code.splitlines()
    ]
    return [shlex.split(line, comments=True) for line in lines if line.startswith("reknit ")]


def test_quickstart_gives_the_weights_of_torchrun_after_a_kill_and_a_stop(
    installed: Sandbox,
) -> None:
    doctor, _, status, report, dashboard, export = reknit_commands(QUICKSTART)
    run_state, *_ = reknit_commands(STATE_GUIDE)
    source = program(STATE_GUIDE, "train.py").code
    installed.script("train.py", source)
    print(call(installed, *doctor).shown)

    job = start(installed, *run_state)
    job.until("epoch 2:", TIMEOUT)
    workers = json.loads("\n".join(call(installed, *status, "--json").out))["workers"]
    os.kill(workers[-1]["pid"], signal.SIGKILL)
    job.until("from memory", TIMEOUT)
    epochs = job.shown.count(": loss ")
    poll(
        lambda: "SIGKILL" in call(installed, *report).shown,
        "the report of the kill",
    )
    server = start(installed, *dashboard)
    server.until("http://", TIMEOUT)
    httpx.get(
        re.findall(r"http://\S+", server.shown)[0], trust_env=False, timeout=TIMEOUT
    ).raise_for_status()
    server.process.terminate()

    poll(lambda: job.shown.count(": loss ") > epochs, "an epoch after the restart")
    job.signal(signal.SIGINT)
    assert job.wait(TIMEOUT) == 128 + signal.SIGINT, job.shown
    assert "from checkpoint" in call(installed, *run_state).shown
    call(installed, *export)
    installed.assert_no_processes()

    without_sleep = re.sub(r"time\.sleep\(.*", "pass", source)
    installed.script("reference.py", without_sleep + SAVE_REFERENCE)
    arguments = run_state[run_state.index("train.py") + 1 :]
    call(installed, "torchrun", "--standalone", "--nproc-per-node=2", "reference.py", *arguments)
    call(installed, "python", "-c", COMPARE_WITH_REFERENCE)
