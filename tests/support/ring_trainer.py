"""Runs `ring_trainer.py` in ring mode, and under plain `python` as the reference."""

from __future__ import annotations

import collections
import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from harness.job import reknit_run
from harness.sandbox import Command, Sandbox, until_or_exit
from harness.waiting import TIMEOUT
from support.framework_jobs import preloading, script_source

SOURCE = script_source("ring_trainer")
_ENVIRONMENT = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
_PRELOADED = "transformers.trainer,transformers.models.gpt2.modeling_gpt2"


class Training:
    """The commands that write to one output directory. `variables` are those of the script."""

    def __init__(
        self,
        sandbox: Sandbox,
        out: str,
        features: str = "",
        arguments: Mapping[str, Any] | None = None,
        source: str = SOURCE,
        **variables: str,
    ) -> None:
        self.sandbox = sandbox
        self.directory = sandbox.directory / out
        self.script = sandbox.script(f"{out}.py", source)
        self.variables = _ENVIRONMENT | variables
        self.variables |= {"OUT": out, "FEATURES": features}
        self.variables["ARGUMENTS"] = json.dumps(arguments or {})
        # The value of `--slots`, unless a command has its own. With 0, the flag is omitted.
        self.slots = (arguments or {}).get("gradient_accumulation_steps", 4)

    def run_with_python(self) -> Training:
        command = self.sandbox.spawn([sys.executable, self.script], variables=self.variables)
        assert command.wait(3 * TIMEOUT) == 0, command.shown
        return self

    def start(self, workers: int, *flags: str, attach: bool = True) -> Command:
        if self.slots and not any(flag.startswith("--slots") for flag in flags):
            flags += (f"--slots={self.slots}",)
        launcher = reknit_run(workers, "--ring", *["--attach"] * attach, *flags)
        variables = self.variables | preloading(_PRELOADED)
        return self.sandbox.spawn([*launcher, self.script], variables=variables)

    def run(self, workers: int, *flags: str, code: int = 0, attach: bool = True) -> str:
        """Run a ring until it ends, and return its output."""
        return self.wait(self.start(workers, *flags, attach=attach), code)

    def wait(self, command: Command, code: int = 0) -> str:
        assert command.wait(3 * TIMEOUT) == code, command.shown
        return command.shown

    def wait_for_fault(self, command: Command, count: int = 1) -> dict[str, Any]:
        """Wait until this many faults have started, and return the latest."""
        until_or_exit([command], lambda: len(self.events("fault")) >= count, "a fault")
        return self.events("fault")[-1]

    def open_gate(self, fault: int = 0) -> None:
        self.sandbox.open(f"{self.directory.name}.gate-{fault}")

    def events(self, kind: str) -> list[dict[str, Any]]:
        path = Path(f"{self.directory}.events")
        lines = path.read_text().splitlines(keepends=True) if path.exists() else []
        rows = (json.loads(line) for line in lines if line.endswith("\n"))
        return [row for row in rows if row["event"] == kind]

    @property
    def result(self) -> dict[str, Any]:
        result: dict[str, Any] = json.loads((self.directory / "result.json").read_text())
        return result

    @property
    def batches(self) -> set[tuple[int, ...]]:
        """The step and the samples of each micro-batch that any worker has computed."""
        return {(row["step"], *row["samples"]) for row in self.events("batch")}

    @property
    def logged_steps(self) -> set[int]:
        """The steps that a callback has logged on the main process."""
        return set(map(int, Path(f"{self.directory}.log").read_text().split()))

    def assert_equals(self, reference: Training) -> None:
        """Compare the weights bitwise, and the logs, the counts and the files."""
        expected = reference.result
        # The Trainer adds the losses of a step in fp32, and the ring adds them in fp64.
        expected["losses"] = pytest.approx(expected["losses"], rel=1e-5)
        assert self.result == expected
        assert self.logged_steps == reference.logged_steps

    def assert_no_step_was_repeated(self) -> None:
        """Check that each process has run consecutive steps, and that none has gone back."""
        steps = collections.defaultdict(list)
        highest = 0
        for row in self.events("on_step_end"):
            steps[row["pid"]].append(row["step"])
            assert row["step"] >= highest, self.events("on_step_end")
            highest = row["step"]
        for own in steps.values():
            assert own == list(range(own[0], own[-1] + 1)), steps
