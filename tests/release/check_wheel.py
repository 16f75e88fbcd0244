"""Installs reknit in new environments, from a wheel and from Git, and follows the quickstart there.

The first test has no extras, so the script of the guide to `State` replaces the Trainer.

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
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from urllib.parse import quote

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


@pytest.fixture(scope="module", params=["wheel", "git"])
def install(request: pytest.FixtureRequest) -> Iterator[Callable[[Sandbox, str], None]]:
    """Provide a function that installs reknit with extras, and makes a sandbox use it.

    Git provides the latest commit, without the changes of the working tree.
    """
    env = without_python_variables(os.environ)
    # pytest would keep its own temporary directory, and an environment with torch can have several
    # gigabytes.
    with tempfile.TemporaryDirectory(prefix="wheel-") as path:
        dist, venv = Path(path, "dist"), Path(path, "venv")
        url = f"git+file://localhost{quote(str(ROOT))}"  # pip 23 rejects a URL without a host.
        if request.param == "wheel":
            build = [sys.executable, "-m", "build", "--outdir", dist, ROOT]
            subprocess.run(build, env=env, check=True)
            [url] = [wheel.as_uri() for wheel in dist.glob("*.whl")]
        python = os.environ.get("WHEEL_PYTHON", sys.executable)
        subprocess.run([python, "-m", "venv", venv], env=env, check=True)

        def install_for(sandbox: Sandbox, extras: str) -> None:
            pip = [venv / "bin/pip", "install", "-q", "-c", ROOT / "constraints.txt"]
            subprocess.run([*pip, f"reknit{extras} @ {url}"], env=env, check=True)
            sandbox.env = without_python_variables(sandbox.env)
            sandbox.env["PATH"] = f"{venv / 'bin'}:{os.defpath}"
            [package] = call(sandbox, "python", "-c", "import reknit; print(reknit.__file__)").out
            assert Path(package).is_relative_to(venv)

        yield install_for


def without_python_variables(env: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in env.items() if not name.startswith("PYTHON")}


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
    sandbox: Sandbox, install: Callable[[Sandbox, str], None]
) -> None:
    install(sandbox, "")
    doctor, _, status, report, dashboard, export = reknit_commands(QUICKSTART)
    run_state, *_ = reknit_commands(STATE_GUIDE)
    source = program(STATE_GUIDE, "train.py").code
    sandbox.script("train.py", source)
    print(call(sandbox, *doctor).shown)

    job = start(sandbox, *run_state)
    job.until("epoch 2:", TIMEOUT)
    workers = json.loads("\n".join(call(sandbox, *status, "--json").out))["workers"]
    os.kill(workers[-1]["pid"], signal.SIGKILL)
    job.until("from memory", TIMEOUT)
    epochs = job.shown.count(": loss ")
    poll(
        lambda: "SIGKILL" in call(sandbox, *report).shown,
        "the report of the kill",
    )
    server = start(sandbox, *dashboard)
    server.until("http://", TIMEOUT)
    httpx.get(
        re.findall(r"http://\S+", server.shown)[0], trust_env=False, timeout=TIMEOUT
    ).raise_for_status()
    server.process.terminate()

    poll(lambda: job.shown.count(": loss ") > epochs, "an epoch after the restart")
    job.signal(signal.SIGINT)
    assert job.wait(TIMEOUT) == 128 + signal.SIGINT, job.shown
    assert "from checkpoint" in call(sandbox, *run_state).shown
    call(sandbox, *export)
    sandbox.assert_no_processes()

    without_sleep = re.sub(r"time\.sleep\(.*", "pass", source)
    sandbox.script("reference.py", without_sleep + SAVE_REFERENCE)
    arguments = run_state[run_state.index("train.py") + 1 :]
    call(sandbox, "torchrun", "--standalone", "--nproc-per-node=2", "reference.py", *arguments)
    call(sandbox, "python", "-c", COMPARE_WITH_REFERENCE)


def test_attached_trainer_in_a_ring_gives_the_weights_of_python_after_a_kill(
    sandbox: Sandbox, install: Callable[[Sandbox, str], None]
) -> None:
    install(sandbox, "[examples,transformers]")
    _, run, status, *_ = reknit_commands(QUICKSTART)
    script = "examples/digits_trainer.py"
    (sandbox.directory / "examples").mkdir()
    sandbox.script(script, (ROOT / script).read_text())

    job = start(sandbox, *run)
    job.until("'loss'", TIMEOUT)
    workers = json.loads("\n".join(call(sandbox, *status, "--json").out))["workers"]
    os.kill(workers[-1]["pid"], signal.SIGKILL)
    assert job.wait(TIMEOUT) == 0, job.shown
    assert "killed by signal 9" in job.shown

    reference = call(sandbox, "env", "OMP_NUM_THREADS=1", "python", *run[run.index(script) :])
    [weights] = re.findall(r'"weights": "\w+"', reference.shown)
    assert weights in job.shown
