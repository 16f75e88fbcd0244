"""Runs the scripts of `torchrun_scripts` under torchrun or reknit, so that their results can be
compared.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT
from support.saved_files import saved_files

SCRIPTS = Path(__file__).parent / "torchrun_scripts"


def forking_torchrun(ranks: int) -> list[str]:
    """Return a torchrun command that imports torch only once, for reference results on the CPU."""
    program = str(SCRIPTS / "forking_torchrun.py")
    return [sys.executable, program, "--standalone", f"--nproc-per-node={ranks}"]


def start(
    sandbox: Sandbox, launcher: list[str], script: str, out: str, *args: str, **variables: str
) -> Command:
    """Start a script that saves its files in the directory `out`."""
    env = (
        sandbox.env
        | {"OMP_NUM_THREADS": "1", "OUT": out, "HF_HOME": str(sandbox.directory / "huggingface")}
        | variables
    )
    return sandbox.spawn([*launcher, SCRIPTS / f"{script}.py", *args], env=env)


def run(
    sandbox: Sandbox, launcher: list[str], script: str, out: str, *, code: int = 0, **variables: str
) -> Command:
    """Run a script that saves its files in the directory `out`, and check its exit code."""
    command = start(sandbox, launcher, script, out, **variables)
    assert command.wait(TIMEOUT) == code, command.shown
    return command


def result_line(lines: Iterable[str]) -> str:
    """Return the only line with a result, from the word RESULT on."""
    lines = list(lines)
    results = [line[line.index("RESULT ") :].strip() for line in lines if "RESULT " in line]
    assert len(results) == 1, "\n".join(lines)
    return results[0]


@dataclass(frozen=True)
class Outcome:
    """What one script of a sequence has produced."""

    directory: Path

    @property
    def out(self) -> Path:
        return self.directory / "out"

    @property
    def result(self) -> str:
        return result_line((self.directory / "stdout-0").read_text().splitlines())


def run_in_sequence(
    directory: Path,
    launcher: list[str],
    scripts: Mapping[str, Mapping[str, str]],
    *,
    source: Path = SCRIPTS,
) -> dict[str, Outcome]:
    """Run scripts one after the other in a single job.

    `scripts` maps each script to its environment variables. A suffix such as `:2` lets a script run
    several times.
    """
    plan = {
        name: [str(source / f"{name.partition(':')[0]}.py"), dict(values)]
        for name, values in scripts.items()
    }
    with Sandbox(directory) as sandbox:
        command = start(sandbox, launcher, "run_in_sequence", "out", json.dumps(plan))
        assert command.wait(TIMEOUT) == 0, command.shown
        sandbox.assert_no_processes()

    return {name: Outcome(directory / name) for name in scripts}


def run_with_kill(
    sandbox: Sandbox, script: str, expected: Outcome, *, kill_at: int, **variables: str
) -> Command:
    """Run a script on two ranks with one kill, and require that it saves the tensors of the
    reference.
    """
    actual = run(
        sandbox, reknit_run(2), script, "actual", KILL_AT=str(kill_at), **WITH_TORCH, **variables
    )
    files = saved_files(expected.out)
    assert any(files.values())
    assert saved_files(sandbox.directory / "actual") == files, actual.shown
    sandbox.assert_no_processes()
    return actual
