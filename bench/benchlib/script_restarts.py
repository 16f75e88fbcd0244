"""Compares the restarts of scripts with a realistic setup under reknit and under torchrun.

The scripts are in workloads/restarts. Each runs on two ranks, of which rank 0 is killed.
"""

from __future__ import annotations

import contextlib
import signal
import tempfile
import time
from collections.abc import Iterator
from typing import Any

from benchlib import marked_scripts
from benchlib.job import SCRIPTS, workspace
from benchlib.single_node import SingleNodeJob
from harness.job import reknit_run, torchrun
from harness.processes import send_signal
from harness.step_log import JsonLines
from workloads.warmup import WARMUP_FILE

_WORKLOADS = SCRIPTS / "restarts"
_RANKS = 2
_SETUP_SECONDS = 12
_PEER_CHECKPOINT_STEP = 2

Report = dict[str, Any]


class _Job(SingleNodeJob):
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

    def restart(self) -> float:
        """Kill rank 0, and return the seconds until its replacement has completed a step."""
        last = self.marks("step")[-1]
        killed_at = send_signal(signal.SIGKILL, last["pid"])
        return round(self.wait_for_step(1, last["attempt"] + 1)["time"] - killed_at, 2)

    def restart_and_catch_up(self) -> Report:
        """Restart the first attempt, and wait until the interrupted step is complete."""
        seconds = self.restart()
        interrupted = 1 + max(row["step"] for row in self.marks("step") if not row["attempt"])
        first, caught_up = (self.wait_for_step(step, attempt=1) for step in (1, interrupted))
        if first["step"] == 1:
            raise SystemExit(f"the script did not resume:\n{self.describe()}")
        return {
            "recovery_s": seconds,
            "steps_repeated": interrupted - first["step"],
            "caught_up_s": round(seconds + caught_up["time"] - first["time"], 2),
        }


@contextlib.contextmanager
def _training(script: str, *flags: str, ours: bool, **variables: str) -> Iterator[_Job]:
    """Yield a job that has just completed its first step."""
    with workspace() as sandbox:
        modules = (_WORKLOADS / "marks.py", SCRIPTS / "warmup.py")
        copy = marked_scripts.install(
            _WORKLOADS / script, modules, sandbox.directory, with_reknit=ours
        )
        launcher = (reknit_run if ours else torchrun)(_RANKS, "--max-restarts=3", *flags)
        if not ours:
            variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"  # See `Torchrun`.
        job = _Job(sandbox, [*launcher, str(copy)], variables)
        job.wait_for_step(1)
        yield job


def measure_trainer() -> Report:
    """Kill a Trainer halfway between two snapshots, where it loses the mean amount of work.

    Under torchrun, the script is killed equally many steps after a checkpoint.
    """
    text = str(SCRIPTS.parents[1] / "LICENSE")
    with _training("trainer.py", "--attach", ours=True, TEXT=text) as job:
        (job.directory / WARMUP_FILE).touch()
        job.wait_for_standbys()
        (job.directory / WARMUP_FILE).unlink()
        # The first two snapshots follow each other without an interval.
        count = max(2, len(job.marks("save")))
        job.wait_while_running(lambda: len(job.marks("save")) > count, "a snapshot")
        previous, latest = job.marks("save")[-2:]
        interval = latest["time"] - previous["time"]
        time.sleep(interval / 2)
        ours = job.restart_and_catch_up()
    with _training("trainer.py", ours=False, TEXT=text, SAVE_AT=str(_PEER_CHECKPOINT_STEP)) as job:
        # Only the next step shows that the checkpoint is complete.
        job.wait_for_step(_PEER_CHECKPOINT_STEP + max(1, ours["steps_repeated"]))
        theirs = job.restart_and_catch_up()
    return {"reknit": ours, "torchrun": theirs, "snapshot_interval_s": round(interval, 1)}


def measure_compiled() -> Report:
    """Kill a script that compiles its model after a long setup, with and without ready standbys."""
    with tempfile.TemporaryDirectory(prefix="bench-") as cache:
        variables = {"TORCHINDUCTOR_CACHE_DIR": cache}
        with _training("compiled.py", ours=False, **variables) as job:
            theirs = {"recovery_s": job.restart()}  # torchrun's restarts are all alike.
        variables["SETUP_SECONDS"] = str(_SETUP_SECONDS)
        with _training("compiled.py", ours=True, **variables) as job:
            job.wait_for_standbys()
            ours = {"recovery_s": job.restart(), "second_recovery_s": job.restart()}
        with _training("compiled.py", ours=True, **variables) as job:
            ours |= {"early_recovery_s": job.restart(), "early_second_recovery_s": job.restart()}
    return {"reknit": ours, "torchrun": theirs}


PARTS = {"trainer": measure_trainer, "compiled": measure_compiled}
