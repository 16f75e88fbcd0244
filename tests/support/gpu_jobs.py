"""Runs jobs on real or emulated GPUs, and compares them with the same script under torchrun without
reknit's lines.

The tests in `tests/e2e/gpu` use the fixture `gpu_jobs`::

    @pytest.mark.gpu  # `gpu(4)` needs four GPUs instead of two, or a single one for all ranks.
    def test_resume(gpu_jobs: GpuJobs) -> None:
        job = gpu_jobs.run("fsdp2 kill=15 every=4", flags="--max-restarts 1")
        assert results(job) == results(gpu_jobs.reference("fsdp2")), job.shown

Add the mark `emulated` if the test needs the emulator.

`gpu_loop.py` and `gpu_common.py` in `torchrun_scripts` describe the options. Further keyword
arguments are environment variables.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import secrets
import shlex
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.clusters import free_ports
from harness.job import Job, reknit_run, torchrun
from harness.sandbox import REKNIT, Command, Sandbox, with_preloaded
from support.launcher_comparison import start

JOB = "gpu"
LOOP = "gpu_loop"
GPU_VARIABLES = {
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # cuBLAS is deterministic only with a fixed workspace.
    # By default, the watchdog waits a minute before it ends a rank.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "500",
}


@dataclass(frozen=True)
class Reference:
    """The output and the working directory of a job that torchrun has completed."""

    shown: str
    directory: Path


def reports(kind: str, *jobs: Command | Reference) -> dict[int, list[Any]]:
    """Return the values that each rank has passed to `report`, in order."""
    values: dict[int, list[Any]] = {}
    for job in jobs:
        for rank, value in re.findall(rf"rank (\d+): {kind} (.*)", job.shown):
            values.setdefault(int(rank), []).append(json.loads(value))
    return values


def results(*jobs: Command | Reference, kind: str = "RESULT") -> dict[int, Any]:
    """Return the last report of each rank, by default the hash of its weights.

    Fail if there is no report.
    """
    found = reports(kind, *jobs)
    assert found, "\n".join([f"no rank has reported {kind}", *(job.shown for job in jobs)])
    return {rank: values[-1] for rank, values in found.items()}


class GpuJobs(Job):
    """Starts the job `JOB` in a sandbox.

    Its checkpoints are in the sandbox's directory `checkpoints`.
    """

    def __init__(self, sandbox: Sandbox, references: Path) -> None:
        super().__init__(sandbox, JOB)
        sandbox.env |= GPU_VARIABLES
        sandbox.env |= with_preloaded(after=["torch.distributed.fsdp"])
        self._references = references

    def start(
        self,
        options: str = "",
        *,
        ranks: int = 2,
        flags: str = "",
        script: str = LOOP,
        **variables: str,
    ) -> Command:
        """Start a job on one node."""
        return self._start(reknit_run(ranks), flags, script, options, variables)

    def run(self, options: str = "", *, code: int = 0, **arguments: Any) -> Command:
        """Run a job with the arguments of `start`, and check its exit code."""
        job = self.start(options, **arguments)
        self.finish(job, code=code)
        return job

    def start_nodes(self, options: str) -> list[Command]:
        """Start a job on the nodes n0 and n1. Each has a GPU and a health check."""
        (port,) = free_ports(1)
        secret = secrets.token_hex(32)
        gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7").split(",")
        commands = []
        for index in range(2):
            node = f"n{index}"
            check = self.sandbox.script(f"check-{node}", '#!/bin/sh\necho >> "$0.log"\n')
            check.chmod(0o755)
            launcher = [
                *REKNIT,
                "run",
                "--nnodes=2",
                "--nproc-per-node=1",
                f"--health-check={check}",
                f"--node={node}",
                f"--node-rank={index}",
                "--master-addr=127.0.0.1",
                f"--master-port={port}",
            ]
            node_variables = {
                "CUDA_VISIBLE_DEVICES": gpus[0 if "SHARED_GPU" in os.environ else index],
                "REKNIT_HOME": str(self.sandbox.home / node),
                "REKNIT_SECRET": secret,
            }
            commands.append(self._start(launcher, "", LOOP, options, node_variables))
        return commands

    def health_checks(self) -> dict[str, int]:
        """Return how often each node of `start_nodes` has run its health check, including the run
        at its start.
        """
        logs = self.sandbox.directory.glob("check-*.log")
        return {log.stem.removeprefix("check-"): len(log.read_text().splitlines()) for log in logs}

    def reference(
        self, options: str = "", *, ranks: int = 2, script: str = LOOP, **variables: str
    ) -> Reference:
        """Run the script under torchrun with the option `plain`.

        Tests with equal arguments share one job, so pass only the options that affect the result.
        """
        words = sorted(options.split())
        key = hashlib.sha256(
            repr([script, words, ranks, sorted(variables.items())]).encode()
        ).hexdigest()[:16]
        completed = self._references / key
        with completed.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not completed.exists():
                with Sandbox(Path(tempfile.mkdtemp(dir=self._references))) as sandbox:
                    job = start(
                        sandbox,
                        torchrun(ranks),
                        script,
                        "out",
                        *words,
                        "plain",
                        **GPU_VARIABLES | variables,
                    )
                    assert job.wait() == 0, job.shown

                sandbox.script("output", job.shown)
                sandbox.directory.rename(completed)
        return Reference((completed / "output").read_text(), completed)

    def _start(
        self, launcher: list[str], flags: str, script: str, options: str, variables: dict[str, str]
    ) -> Command:
        launcher = [*launcher, f"--job={JOB}", "--checkpoint-dir=checkpoints", *shlex.split(flags)]
        return start(self.sandbox, launcher, script, "out", *options.split(), **variables)
