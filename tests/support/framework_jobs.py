"""Runs the scripts of training frameworks with and without the lines that reknit adds."""

from __future__ import annotations

import importlib.util
import json
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from harness.job import reknit_run
from harness.sandbox import Command, Sandbox, with_preloaded
from harness.waiting import TIMEOUT
from support.launcher_comparison import SCRIPTS

RANKS = 3
# PyArrow would start a thread on import, which is unsafe in a process that forks.
_WITHOUT_THREADS = {"JE_ARROW_MALLOC_CONF": "background_thread:false"}


def require(package: str) -> None:
    """Skip the test if a package is not installed, without the cost of importing it."""
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed; run `make test-frameworks`")


def preloading(modules: str) -> dict[str, str]:
    """Return the environment with which the agent imports modules once for all of its ranks."""
    return with_preloaded(before=[modules]) | _WITHOUT_THREADS


def script_source(name: str) -> str:
    """Return the source of a script in `torchrun_scripts`."""
    return (SCRIPTS / f"{name}.py").read_text()


def without_reknit(source: str) -> str:
    """Return a script without the lines that end with the comment `# reknit`."""
    return "".join(
        line for line in source.splitlines(keepends=True) if not line.rstrip().endswith("# reknit")
    )


def run_source(
    sandbox: Sandbox,
    launcher: list[str],
    source: str,
    out: str,
    *args: str,
    code: int = 0,
    **variables: str,
) -> Command:
    """Run a script that writes to the directory `out` and may import the modules of
    `torchrun_scripts`.
    """
    path = ":".join(filter(None, [str(SCRIPTS), sandbox.env.get("PYTHONPATH")]))
    env = sandbox.env | {
        "OMP_NUM_THREADS": "1",
        "OUT": out,
        "PYTHONPATH": path,
        "DS_ACCELERATOR": "cpu",
    }
    env |= {"HF_HOME": str(sandbox.directory / "huggingface"), "HF_HUB_OFFLINE": "1"}
    env |= {"PYTHONWARNINGS": "ignore::FutureWarning"} | variables
    command = sandbox.spawn([*launcher, sandbox.script(f"{out}.py", source), *args], env=env)
    assert command.wait(3 * TIMEOUT) == code, command.shown
    return command


@dataclass(frozen=True)
class Reference:
    """A torchrun job that runs a script without the lines that end with `# reknit`."""

    source: str
    ranks: int = RANKS
    variables: Mapping[str, str] = field(default_factory=dict)
    args: Sequence[str] = ()


def run_references(directory: Path, modules: str, references: Mapping[str, Reference]) -> Path:
    """Run torchrun jobs in order, and return their common working directory.

    Args:
        modules: Comma-separated modules, which are imported once for all jobs and ranks.
        references: The jobs by their variable `OUT`. The output of each is in `$OUT.stdout`.
    """
    with Sandbox(directory) as sandbox:
        jobs = []
        for out, reference in references.items():
            script = sandbox.script(f"reference-{out}.py", without_reknit(reference.source))
            arguments = [f"--nproc-per-node={reference.ranks}", str(script), *reference.args]
            jobs.append([arguments, {"OUT": out, **reference.variables}])

        runner = script_source("preloaded_torchrun")
        arguments = [modules, json.dumps(jobs)]
        run_source(sandbox, [sys.executable], runner, "references", *arguments, **_WITHOUT_THREADS)
    return directory


def results(directory: Path) -> list[Any]:
    """Return the JSON that each rank has written to `result-RANK`."""
    return [json.loads((directory / f"result-{rank}").read_text()) for rank in range(RANKS)]


def run_with_failures(
    sandbox: Sandbox, source: str, *args: str, kills: str, rejection: str, **variables: str
) -> list[Any]:
    """Run a script through three resumes from memory, a rejected resize and a resume from a
    checkpoint.

    Args:
        kills: Four steps. The last kill exceeds the restart limit, so that the job fails and writes
            a checkpoint.
        rejection: A part of the error message for another world size.
    """

    def run(ranks: int, code: int) -> str:
        flags = "--job", "framework", "--max-restarts", "3", "--on-resume-mismatch", "stop"
        return run_source(
            sandbox,
            reknit_run(ranks, *flags),
            source,
            "actual",
            *args,
            code=code,
            KILL_AT=kills,
            **variables,
        ).shown

    killed = run(RANKS, 1)
    assert len(set(re.findall(r"resuming after step (\d+) from memory", killed))) == 3, killed
    assert "after the restore" not in killed, killed
    resized = run(RANKS - 1, 1)
    assert rejection in resized, resized
    resumed = run(RANKS, 0)
    assert "from checkpoint" in resumed, resumed
    sandbox.assert_no_processes()
    return results(sandbox.directory / "actual")
