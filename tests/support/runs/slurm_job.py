"""Submits `slurm_training.py` with the guide's batch script or under torchrun, and follows it."""

from __future__ import annotations

import functools
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from harness.sandbox import WITHOUT_OPTIMIZER
from harness.waiting import until
from support.servers.slurm import FINAL_STATES, GUIDE, ROOT, TIMEOUT_DIVISOR, Slurm

SCRIPT = ROOT / "tests/support/torchrun_scripts/slurm_training.py"
JOIN_TIMEOUT = 180 // TIMEOUT_DIVISOR
UNRESPONSIVE_TIMEOUT = 60 // TIMEOUT_DIVISOR
COLLECTIVE_TIMEOUT = 600 // TIMEOUT_DIVISOR  # The default of NCCL.
STUCK_AFTER = 1800 // TIMEOUT_DIVISOR
STEPS = 240
CHECKPOINT_STEPS = 20
# All nodes share the CPUs of one machine, so both systems import torch only once on each node, and
# fork their ranks.
FORK = "--start-method=fork --run-path"
ENVIRONMENT = {
    **WITHOUT_OPTIMIZER,
    "CHECKPOINT_STEPS": str(CHECKPOINT_STEPS),
    "COLLECTIVE_TIMEOUT": str(COLLECTIVE_TIMEOUT),
    "OMP_NUM_THREADS": "1",
}
FLAGS = (
    f"--no-preload --rdzv-conf=join_timeout={JOIN_TIMEOUT} "
    f"--checkpoint-every-steps={CHECKPOINT_STEPS}"
)
RESTART_FLAGS = f"--unresponsive-timeout={UNRESPONSIVE_TIMEOUT} --snapshot-every=4"
TORCHRUN = f"""#!/bin/bash
#SBATCH --ntasks-per-node=1 --requeue --signal=B:USR1@120 --open-mode=append
trap : USR1 TERM
srun --kill-on-bad-exit=1 torchrun --nnodes=$SLURM_NNODES --max-restarts=1 --rdzv-backend=c10d \\
    --rdzv-endpoint=$(hostname):29400 {FORK} train.py &
wait $! || [ -e torchrun/canceled ] || scontrol requeue $SLURM_JOB_ID
"""
# The last node to join becomes the spare, and a fault must hit the same role in each run.
DELAY_SPARE = """#!/bin/sh
while [ $(hostname) = {spare} ] && [ ! -e {name}/notes ]; do sleep 0.5; done
"""


@dataclass(frozen=True)
class Recipe:
    """How a job is submitted. The job with the name `torchrun` runs without reknit."""

    name: str = "reknit"
    flags: str = ""
    nodes: int = 2  # Without the spare.
    has_spare: bool = False
    loop: str = "state"
    options: str = ""  # Of sbatch.
    edits: tuple[tuple[str, str], ...] = ()  # Replacements in the batch script.


class Note(NamedTuple):
    kind: str
    time: float
    host: str
    rank: int
    value: Any


def batch_script(command: str, name: str, *edits: tuple[str, str]) -> str:
    """Return the guide's batch script, for nodes without GPUs that several jobs share."""
    (script,) = re.findall(r"#!/bin/bash\n#SBATCH[^`]*", GUIDE.read_text())
    for old, new in (
        (" --gpus-per-node=8 --exclusive", ""),
        ("--job llm", f"--job {name}"),
        ("/shared/", "$HOME/"),
        ("gpu train.py", f"1 {command}"),
        *edits,
    ):
        assert old in script, f"the guide's batch script lacks {old!r}"
        script = script.replace(old, new)
    return script


def read_notes(directory: Path, kind: str) -> list[Note]:
    path = directory / "notes"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [Note(*json.loads(line)) for line in lines if line.startswith(f'["{kind}"')]


@functools.cache
def fault_free_weights(steps: int) -> str:
    """Return the digest of the weights that torchrun computes without Slurm and without a fault."""
    with tempfile.TemporaryDirectory() as at:
        Path(at, "go").touch()
        Path(at, "hurry").touch()
        torchrun = Path(sys.executable).with_name("torchrun")
        command = [torchrun, "--standalone", "--nproc-per-node=2", *FORK.split(), SCRIPT, at, "own"]
        env = os.environ | ENVIRONMENT | {"STEPS": str(steps)}
        subprocess.run(command, env=env, check=True, capture_output=True)
        return read_notes(Path(at), "weights")[0].value


class Job:
    """A submitted job, whose directory initially has the given files."""

    def __init__(self, slurm: Slurm, recipe: Recipe, *files: str, steps: int = STEPS) -> None:
        self._steps = steps
        self.slurm, self.recipe, self.name = slurm, recipe, recipe.name
        self.directory = slurm.directory / self.name
        slurm("mkdir", self.name)
        self.touch(*files)
        nodes = recipe.nodes + recipe.has_spare
        self.environment = env = ENVIRONMENT | {"STEPS": str(steps)}
        flags = f"{FLAGS} {'--ring' if recipe.loop == 'ring' else RESTART_FLAGS} {recipe.flags}"
        if recipe.has_spare:
            flags += f" --nnodes={recipe.nodes}"
            prolog = self.directory / "prolog"
            prolog.write_text(DELAY_SPARE.format(spare=f"n{nodes}", name=self.directory))
            prolog.chmod(0o755)
            env["SLURM_TASK_PROLOG"] = str(prolog)
        command = f"{SCRIPT} {self.name} {recipe.loop}"
        path = self.directory / "job.sbatch"
        if self.name == "torchrun":
            path.write_text(TORCHRUN.replace("train.py", command))
        else:
            path.write_text(batch_script(f"{flags} {command}", self.name, *recipe.edits))
        options = f"--parsable -J{self.name} -o{self.name}.out -t60 -N{nodes} {recipe.options}"
        self.id = slurm("sbatch", *options.split(), path, **env).strip()

    def touch(self, *files: str) -> None:
        for file in files:
            (self.directory / file).touch()

    def notes(self, kind: str) -> list[Note]:
        return read_notes(self.directory, kind)

    def log(self) -> str:
        path = self.slurm.directory / f"{self.name}.out"
        return path.read_text() if path.exists() else ""

    def show(self) -> dict[str, str]:
        return self.slurm.show(self.id)

    def has_ended(self) -> bool:
        return self.show()["JobState"] in FINAL_STATES

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition, and fail if the job ends without it."""
        until(lambda: condition() or self.has_ended(), f"{self.name}: {what}", every=1.0)
        assert condition(), f"{self.name} has ended before {what}"

    def wait_until_ready(self) -> None:
        """Wait until the script only needs the file `go`, and the spare has joined."""
        self.wait_for(lambda: len(self.notes("ready")) >= self.recipe.nodes, "its start")
        if self.recipe.has_spare:
            line = f"node n{self.recipe.nodes + 1} is joining"
            self.wait_for(lambda: line in self.log(), "the start of the spare")

    def wait_for_step(self, step: int) -> None:
        self.wait_for(lambda: any(n.value >= step for n in self.notes("step")), f"step {step}")

    def wait_for_end(self) -> tuple[str, int]:
        """Return the job's final state, and the number of its requeues."""
        self.wait_for(self.has_ended, "its end")
        job = self.show()
        return job["JobState"], int(job["Restarts"])

    def has_exact_weights(self) -> bool:
        return {note.value for note in self.notes("weights")} == {fault_free_weights(self._steps)}

    def approach_time_limit(self) -> None:
        """Make Slurm send the signal that precedes the time limit, at its next periodic check."""
        self.slurm("scontrol", "update", "job", self.id, "EndTime=now+140", user="root")
