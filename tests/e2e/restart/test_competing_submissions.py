"""Several launchers submit a job with the same name."""

from __future__ import annotations

import asyncio
import os

import pytest

from harness.checkpoints import is_claimed_by_a_launcher
from harness.control_plane import request_replacement
from harness.events import job_events
from harness.processes import AGENT_VARIABLE
from harness.sandbox import Command, Sandbox
from harness.waiting import until

SCRIPT = """
import os, signal, time

signal.signal(signal.SIGTERM, lambda *_: print("got the signal", flush=True))
print("step 1 done", flush=True)
while not os.path.exists("gate"):
    time.sleep(0.02)
"""
SLOW_AGENT = f"""
import os, time

while {AGENT_VARIABLE!r} in os.environ and not os.path.exists(os.environ["START_AGENT"]):
    time.sleep(0.02)
"""


def start(sandbox: Sandbox, machine: str) -> Command:
    env = sandbox.env | {"REKNIT_HOME": f"{sandbox.home}-{machine}"}
    return sandbox.start(
        "run", "--job=j", "--checkpoint-dir=shared", "--grace=300", "train.py", env=env
    )


def test_submission_is_refused_while_the_run_is_alive_and_waits_while_it_stops(
    sandbox: Sandbox,
) -> None:
    sandbox.script("train.py", SCRIPT)
    first = start(sandbox, "a")
    first.until("step 1 done")
    second = start(sandbox, "b")
    assert second.wait() == 2, second.shown
    assert "job 'j' is already running on" in second.shown
    assert first.process.poll() is None, first.shown

    first.process.terminate()
    first.until("got the signal")
    requeued = start(sandbox, "c")
    requeued.until("waiting for the previous run")
    assert not second.out + requeued.out
    sandbox.open("gate")
    assert [first.wait(), requeued.wait()] == [143, 0], first.shown + requeued.shown
    assert not is_claimed_by_a_launcher(sandbox.directory / "shared", "j")


@pytest.mark.parametrize("is_stopped_by_user", [False, True])
def test_late_node_continues_only_when_its_run_was_replaced(
    sandbox: Sandbox, is_stopped_by_user: bool
) -> None:
    """A later run opens while the agent of the node `late` is still starting."""
    sandbox.script("train.py", SCRIPT)
    sandbox.script("sitecustomize.py", SLOW_AGENT)
    slow_agent = {
        "PYTHONPATH": f"{sandbox.directory}{os.pathsep}{sandbox.env['PYTHONPATH']}",
        "START_AGENT": str(sandbox.directory / "start-agent"),
    }
    sandbox.call("up")
    run = ("run", "--job=j", "--nnodes=1:2", "--grace=1")
    early = sandbox.start(*run, "--node=early", "train.py")
    early.until("step 1 done")
    late = sandbox.start(*run, "--node=late", "train.py", variables=slow_agent)
    late.until("node late is joining")

    if is_stopped_by_user:
        sandbox.call("stop", "--job=j")
    asyncio.run(request_replacement(sandbox.home, "j"))
    assert early.wait() == 143, early.shown  # A node that has trained does not join another run.
    until(lambda: job_events(sandbox, "j").of("job.submitted", run="requested"), "the later run")
    sandbox.open("gate")
    sandbox.open("start-agent")
    assert late.wait() == (143 if is_stopped_by_user else 0), late.shown
