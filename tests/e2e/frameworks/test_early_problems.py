"""A Trainer's changed parameter groups are restored, and what cannot work is reported early."""

from __future__ import annotations

import json
import sys
from typing import Any

import pytest

from harness.job import Job, reknit_run
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT
from support.framework_jobs import preloading, require, script_source

RING = "--ring", "--attach", "--slots=2"
_PRELOADED = {"transformers": "transformers.trainer", "lightning": "lightning"}


class Case:
    """Runs `changing_groups.py`, whose docstring explains the variables."""

    def __init__(self, sandbox: Sandbox, case: str, framework: str = "transformers") -> None:
        require(framework)
        self.sandbox = sandbox
        self.script = sandbox.script("train.py", script_source("changing_groups"))
        self.variables = {"CASE": case, "FRAMEWORK": framework, "OUT": "out"}
        self.variables |= {"OMP_NUM_THREADS": "1"} | preloading(_PRELOADED[framework])

    def start(self, launcher: list[str], **variables: str) -> Command:
        return self.sandbox.spawn([*launcher, self.script], variables=self.variables | variables)

    def run(self, launcher: list[str], code: int = 0, **variables: str) -> str:
        return wait(self.start(launcher, **variables), code)

    def steps(self) -> dict[int, list[int]]:
        """Return the steps of each process."""
        steps: dict[int, list[int]] = {}
        path = self.sandbox.directory / "out.steps"
        for line in path.read_text().splitlines() if path.exists() else ():
            pid, step = map(int, line.split())
            steps.setdefault(pid, []).append(step)
        return steps

    def result(self, out: str) -> Any:
        return json.loads((self.sandbox.directory / f"{out}.json").read_text())

    def assert_equals_python(self, **variables: str) -> None:
        self.run([sys.executable], OUT="python", **variables)
        assert self.result("out") == self.result("python")


def wait(command: Command, code: int = 0) -> str:
    assert command.wait(3 * TIMEOUT) == code, command.shown
    return command.shown


@pytest.mark.parametrize("name", ["each epoch", "longer group"])
def test_successor_and_replacement_have_the_changed_groups(sandbox: Sandbox, name: str) -> None:
    case = Case(sandbox, name)
    command = case.start(reknit_run(2, *RING, "--job=j"), KILL_AT="9", WAIT_AT="10")
    job = Job(sandbox, "j")
    job.wait_for(lambda: len(job.events("worker.registered")) == 3, "the replacement")
    job.wait_for(lambda: len(job.worlds()) > 2 and len(job.worlds()[-1]["members"]) == 2, "a join")
    sandbox.open("out.gate")
    assert "differently" not in wait(command)
    assert sorted(steps[-1] for steps in case.steps().values()) == [9, 16, 16]
    case.assert_equals_python()


@pytest.mark.parametrize(
    ("framework", "mode", "name"),
    [
        ("transformers", "ring", "each epoch"),
        ("transformers", "ring", "after a step"),
        ("transformers", "restart", "each epoch"),
        ("transformers", "restart", "after a step"),
        ("transformers", "restart", "longer group"),
        ("transformers", "restart", "function at the start"),
        ("lightning", "restart", "each epoch"),
        ("lightning", "restart", "after a step"),
        ("lightning", "restart", "finetuning"),
    ],
)
def test_resume_has_the_changed_groups(
    sandbox: Sandbox, framework: str, mode: str, name: str
) -> None:
    case = Case(sandbox, name, framework)
    flags = RING if mode == "ring" else ("--attach", "--snapshot-every=1")
    shown = case.run(reknit_run(1, *flags, "--checkpoint-every-steps=1"), KILL_AT="8,15")
    assert "differs" not in shown
    first_steps = [steps[0] for steps in case.steps().values()]
    assert len(first_steps) == 3
    assert min(first_steps[1:]) > 1, shown
    case.assert_equals_python()


@pytest.mark.parametrize(
    ("mode", "name", "last_step", "message"),
    [
        ("ring", "projector", 1, "reknit cannot save optimizer"),
        ("restart", "projector", 1, "reknit cannot save optimizer"),
        ("ring", "new function", 4, "lr_lambdas[2] of the scheduler"),
        ("restart", "new function", 4, "lr_lambdas[2] of the scheduler"),
        ("ring", "new scheduler", 4, "scheduler was replaced"),
        ("restart", "new scheduler", 4, "scheduler was replaced"),
        ("restart", "foreign tensor", 4, "a tensor outside the saved modules"),
    ],
)
def test_state_that_cannot_be_restored_fails_when_it_appears(
    sandbox: Sandbox, mode: str, name: str, last_step: int, message: str
) -> None:
    case = Case(sandbox, name)
    launcher = reknit_run(2, *RING) if mode == "ring" else reknit_run(1, "--attach")
    assert message in case.run(launcher, code=1)
    assert max(steps[-1] for steps in case.steps().values()) == last_step


def test_error_in_the_setup_of_replacements_is_quoted(sandbox: Sandbox) -> None:
    case = Case(sandbox, "fails again")
    error = "ValueError: the output directory is not empty"
    command = case.start(reknit_run(2, *RING, "--job=j"), KILL_AT="2", WAIT_AT="3")
    job = Job(sandbox, "j")
    assert error in job.wait_for_event("monitor.alert", alert="worker-failed")["reason"]
    sandbox.open("out.gate")

    _, summary = wait(command).split("completed: j")
    assert "failed in the script's setup" in summary
    assert error in summary
    assert error in " ".join(job.call("report").shown.split())
