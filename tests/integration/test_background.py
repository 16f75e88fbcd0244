"""A test's wait fails as soon as the programs that could fulfill it have exited."""

from __future__ import annotations

import subprocess

import pytest

from harness.sandbox import Command, Sandbox
from harness.waiting import until


def test_wait_fails_with_the_output_of_the_program_that_exited(sandbox: Sandbox) -> None:
    Command(sandbox, ["sh", "-c", "echo broken; exit 3"], sandbox.env, subprocess.PIPE)
    with pytest.raises(AssertionError, match=r"waiting for: a step\s+exit code 3:\s+broken"):
        until(lambda: False, "a step")


def test_wait_continues_while_a_descendant_is_running(sandbox: Sandbox) -> None:
    script = "(until [ -e gate ]; do sleep 0.01; done; : > done) &"
    command = Command(sandbox, ["sh", "-c", script], sandbox.env, subprocess.PIPE)
    command.process.wait()

    def is_done() -> bool:
        found = (sandbox.directory / "done").exists()
        sandbox.open("gate")
        return found

    until(is_done, "the descendant")
