"""Runs a script of `torchrun_scripts` under torchrun and reknit, and compares the tensors that it saves."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from support.launchers import REKNIT, Command, Place
from support.saved_files import saved_files

SCRIPTS = Path(__file__).parent / "torchrun_scripts"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
REKNIT_RUN = [*REKNIT, "run", "--standalone", "--nproc-per-node", "2"]
TIMEOUT = 300.0


def run(place: Place, launcher: list[str], script: str, out: str, *, code: int = 0, **variables: str) -> Command:
    """Run a script that saves its files in the directory `out`, and check its exit code."""
    env = place.env | {"OMP_NUM_THREADS": "1", "OUT": out, "HF_HOME": str(place.folder / "huggingface")} | variables
    command = Command(place, [*launcher, str(SCRIPTS / f"{script}.py")], env, subprocess.PIPE)
    place.commands.append(command)
    assert command.wait(TIMEOUT) == code, command.shown
    return command


def assert_kill_changes_nothing(place: Place, script: str, *, kill_at: int, **variables: str) -> Command:
    """Require that a run with one kill saves the same tensors as torchrun without failures. Return the former."""
    actual = run(place, REKNIT_RUN, script, "actual", KILL_AT=str(kill_at), **variables)
    run(place, TORCHRUN, script, "expected", **variables)
    expected = saved_files(place.folder / "expected")
    assert any(expected.values())
    assert saved_files(place.folder / "actual") == expected, actual.shown
    place.nothing_left()
    return actual
