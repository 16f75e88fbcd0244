"""Runs an unchanged training tool, and interrupts it at given steps."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT, until

CONFIG = "config.yaml"
_SNAPSHOT_EVERY = 2
_KILL_STEPS = (8, 16)  # The first is for rank 0, and the second for rank 1.
_STOP_STEP = 21


class ToolJob:
    """A tool's working directory, with its settings in `CONFIG` and its results in `out`.

    Args:
        environment: The virtual environment in which the tool is installed.
        variables: Additional environment variables for all commands.
    """

    def __init__(
        self,
        sandbox: Sandbox,
        settings: Mapping[str, Any],
        environment: Path = Path(sys.prefix),
        **variables: str,
    ) -> None:
        self.output = sandbox.directory / "out"
        self._sandbox = sandbox
        self._records = sandbox.directory / "records"
        self._records.mkdir()
        sandbox.script(CONFIG, yaml.safe_dump(dict(settings)))
        python_path = [str(Path(__file__).with_name("site")), sandbox.env.get("PYTHONPATH")]
        self._variables = {
            "PATH": f"{environment / 'bin'}:{os.environ['PATH']}",
            "PYTHONPATH": ":".join(filter(None, python_path)),
            "RECORDS": str(self._records),
            "HF_HOME": str(sandbox.directory / "huggingface"),
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
        } | variables

    def kill_at(self, step: int, rank: int) -> None:
        """Make a rank kill itself when it first starts a step."""
        (self._records / f"kill-{step}-{rank}").touch()

    def run(self, command: Sequence[str]) -> Command:
        """Run a command to its successful end."""
        job = self._sandbox.spawn(command, variables=self._variables)
        assert job.wait(3 * TIMEOUT) == 0, job.shown
        return job

    def run_until(self, step: int, command: Sequence[str]) -> Command:
        """Run a command of reknit, and send SIGTERM to the launcher during a step."""
        (self._records / f"pause-{step}-0").touch()
        paused = self._records / "paused"
        job = self._sandbox.spawn(command, variables=self._variables)
        until(paused.exists, f"step {step}", 3 * TIMEOUT)
        job.signal(signal.SIGTERM)
        job.until("stopping the ranks")
        paused.unlink()
        assert job.wait() == 128 + signal.SIGTERM, job.shown
        return job

    def run_with_faults(self, command: Sequence[str]) -> None:
        """Kill two ranks, stop the job, and repeat the command. Check where each resume starts."""
        for rank, step in enumerate(_KILL_STEPS):
            self.kill_at(step, rank)
        output = self.run_until(_STOP_STEP, command).shown
        resumes = sorted(set(map(int, re.findall(r"after step (\d+) from memory", output))))
        assert len(resumes) == len(_KILL_STEPS), output
        for killed, resumed in zip(_KILL_STEPS, resumes, strict=True):
            # The kill may interrupt the latest snapshot.
            assert killed - 2 * _SNAPSHOT_EVERY <= resumed < killed, output

        (last_step,) = re.findall(r"saved step (\d+) before stopping", output)
        output += self.run(command).shown
        assert f"resuming after step {last_step} from checkpoint" in output, output
        assert "resume differs" not in output, output
        self._sandbox.assert_no_processes()

    def run_with_killed_main(self, step: int, command: Sequence[str]) -> Command:
        """Kill the main process of a ring of two, and check that the other worker continues."""
        (self._records / f"kill-{step}-main").touch()
        job = self.run(command)
        assert f"is the Trainer's main process after step {step}" in job.shown, job.shown

        by_process = defaultdict(list)
        for done, pid in map(json.loads, (self._records / "steps").read_text().splitlines()):
            by_process[pid].append(done)
        last_step = max(map(max, by_process.values()))
        killed, survivor = sorted(steps for steps in by_process.values() if steps[0] == 1)
        assert killed == list(range(1, step)), job.shown
        assert survivor == list(range(1, last_step + 1)), job.shown
        self._sandbox.assert_no_processes()
        return job

    def samples(self) -> dict[int, list[list[int]]]:
        """Return the sorted samples of all ranks by step, including those of repetitions."""
        by_step = defaultdict(list)
        for file in self._records.glob("rank-*"):
            for step, samples in map(json.loads, file.read_text().splitlines()):
                by_step[step] += samples
        return {step: sorted(samples) for step, samples in by_step.items()}

    def weights(self) -> bytes:
        """Return the contents of the final weight file."""
        [file] = self.output.glob("*.safetensors")
        return file.read_bytes()


def attached(ranks: int, *arguments: str) -> list[str]:
    """Return the command that runs a tool under reknit, in the tool's environment."""
    flags = ["--attach", "--job=tool", f"--snapshot-every={_SNAPSHOT_EVERY}"]
    return ["python", "-m", "reknit", "run", *flags, f"--nproc-per-node={ranks}", *arguments]


def in_ring(*arguments: str) -> list[str]:
    """Return the command that runs a tool on two workers in ring mode, in its environment."""
    flags = ["--ring", "--attach", "--job=tool", "--nproc-per-node=2", "--slots=2"]
    return ["python", "-m", "reknit", "run", *flags, *arguments]
