"""Runs the scripts in workloads/restarts, which have a realistic setup, under reknit and torchrun.

`measure_compiled` compares the restarts of two ranks, of which rank 0 is killed. The Trainer's
script is measured by trainer_recovery.py.
"""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from typing import Any

from benchlib import marked_scripts
from benchlib.job import SCRIPTS, workspace
from benchlib.single_node import SingleNodeJob
from harness.job import reknit_run, torchrun
from harness.processes import send_signal
from harness.sandbox import REKNIT
from harness.step_log import JsonLines

_WORKLOADS = SCRIPTS / "restarts"
_SETUP_SECONDS = 12

Report = dict[str, Any]


class MarkedJob(SingleNodeJob):
    """A job whose script logs its steps with workloads/restarts/marks.py."""

    def marks(self, name: str) -> list[Report]:
        rows = JsonLines(self.directory, "marks.jsonl").read_new()
        return [row for row in rows if row["name"] == name]

    def wait_for_step(self, step: int, attempt: int = 0) -> Report:
        """Return the first step of an attempt that has at least this number."""
        return self.wait_while_running(
            lambda: [
                row
                for row in self.marks("step")
                if row["attempt"] == attempt and row["step"] >= step
            ],
            f"step {step} of attempt {attempt}",
        )[0]

    def wait_for_current_standbys(self) -> None:
        """Wait until the standbys have also repeated the imports of the first step.

        `wait_for_standbys` returns for the first standbys, which can be ready during a long setup.
        """

        def are_ready() -> bool:
            status = subprocess.check_output([*REKNIT, "status", "--json"], env=self.sandbox.env)
            return bool(json.loads(status)["nodes"][0]["standbys"] == "ready")

        self.wait_for_step(20)  # By then, a heartbeat has reported the outdated standbys.
        self.wait_while_running(are_ready, "ready standbys")

    def restart(self) -> float:
        """Kill rank 0, and return the seconds until its replacement has completed a step."""
        last = self.marks("step")[-1]
        killed_at = send_signal(signal.SIGKILL, last["pid"])
        return round(self.wait_for_step(1, last["attempt"] + 1)["time"] - killed_at, 2)


@contextlib.contextmanager
def training(
    script: str,
    *flags: str,
    ours: bool,
    ranks: int = 2,
    arguments: Sequence[str] = (),
    **variables: str,
) -> Iterator[MarkedJob]:
    """Yield a job that has just completed its first step."""
    with workspace() as sandbox:
        modules = (_WORKLOADS / "marks.py", SCRIPTS / "warmup.py")
        copy = marked_scripts.install(
            _WORKLOADS / script, modules, sandbox.directory, with_reknit=ours
        )
        launcher = (reknit_run if ours else torchrun)(ranks, *flags)
        if not ours:
            variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"  # See `Torchrun`.
        job = MarkedJob(sandbox, [*launcher, str(copy), *arguments], variables)
        job.wait_for_step(1)
        yield job


def measure_compiled() -> Report:
    """Kill a script that compiles its model after a long setup, with and without ready standbys."""
    with tempfile.TemporaryDirectory(prefix="bench-") as cache:
        variables = {"TORCHINDUCTOR_CACHE_DIR": cache}
        with training("compiled.py", "--max-restarts=3", ours=False, **variables) as job:
            theirs = {"recovery_s": job.restart()}  # torchrun's restarts are all alike.
        variables["SETUP_SECONDS"] = str(_SETUP_SECONDS)
        with training("compiled.py", "--max-restarts=3", ours=True, **variables) as job:
            job.wait_for_current_standbys()
            ours = {"recovery_s": job.restart(), "second_recovery_s": job.restart()}
        with training("compiled.py", "--max-restarts=3", ours=True, **variables) as job:
            ours |= {"early_recovery_s": job.restart(), "early_second_recovery_s": job.restart()}
    return {"reknit": ours, "torchrun": theirs}
