"""Two machines that share only the checkpoint directory start a job with the same name."""

from __future__ import annotations

from harness.checkpoints import is_claimed_by_a_launcher
from harness.sandbox import Command, Sandbox

SCRIPT = """
import os, signal, time

signal.signal(signal.SIGTERM, lambda *_: print("got the signal", flush=True))
print("step 1 done", flush=True)
while not os.path.exists("gate"):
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
