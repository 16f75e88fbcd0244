"""Several launchers submit a job with the same name."""

from __future__ import annotations

import os

from harness.checkpoints import is_claimed_by_a_launcher
from harness.control_plane import is_configured
from harness.processes import AGENT_PROCESS, AGENT_VARIABLE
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


def test_node_joins_the_next_run_when_that_run_opens_before_its_agent_has_started(
    sandbox: Sandbox,
) -> None:
    sandbox.script("train.py", "")
    sandbox.script("sitecustomize.py", SLOW_AGENT)
    slow_agent = {
        "PYTHONPATH": f"{sandbox.directory}{os.pathsep}{sandbox.env['PYTHONPATH']}",
        "START_AGENT": str(sandbox.directory / "gate"),
    }
    sandbox.call("up")
    run = ("run", "--job=j", "--nnodes=2")
    late = sandbox.start(*run, "--node=late", "train.py", variables=slow_agent)
    until(lambda: any(map(is_configured, sandbox.pids(AGENT_PROCESS))), "the agent")
    sandbox.call("stop", "--job=j")

    # In the same directory, the lease of the late node would delay the next run.
    other = sandbox.start(*run, "--node=other", "--checkpoint-dir=next", "train.py")
    other.until("job j:")
    sandbox.open("gate")
    assert late.wait() == 0, late.shown
    assert other.wait() == 0, other.shown
