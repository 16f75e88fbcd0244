"""Runs a ring mode script as a job, and as a plain Python process for reference."""

from __future__ import annotations

import sys
from pathlib import Path

from harness.job import Job
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT

JOB = "j"


def start_ring(
    sandbox: Sandbox, workers: int, *args: str | Path, node: str = "n", **variables: str
) -> Command:
    """Start a node of the job. `args` are further flags, the script and its arguments."""
    flags = ["--ring", "--nproc-per-node", str(workers)]
    return Job(sandbox, JOB).launch(*flags, *args, node=node, variables=variables)


def results(output: str) -> set[str]:
    """Return the distinct results that the processes have printed after the word RESULT."""
    return {
        line.partition("RESULT ")[2].strip() for line in output.splitlines() if "RESULT " in line
    }


def run_alone(sandbox: Sandbox, *args: str | Path) -> set[str]:
    """Run a script without a launcher, and return its results."""
    env = sandbox.env | {"OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "0"}
    found = finish(sandbox.spawn([sys.executable, *args], env=env))
    assert found, "the script printed no result"
    return found


def finish(node: Command, code: int = 0) -> set[str]:
    """Wait for a node, check its exit code, and return the results of its workers."""
    assert node.wait(TIMEOUT) == code, node.shown
    return results("\n".join(node.out))
