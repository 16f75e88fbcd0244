"""A rank's exit states whether the script cannot have trained yet."""

from __future__ import annotations

import sys

import pytest

from harness.events import job_events
from harness.sandbox import WITH_TORCH, Sandbox
from support.restart_jobs import JOB, RestartJob

SETUP = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
open("connected", "w").close()
while not os.path.exists("go"):
    time.sleep(0.01)
"""


@pytest.mark.parametrize(
    ("code", "flags", "expected"),
    [
        ("1 / 0", [], True),
        ("os.abort()", [], True),
        ("dist.barrier(); dist.destroy_process_group(); 1 / 0", [], False),
        ("dist.barrier(); time.sleep(1); os.abort()", [], False),
        ("1 / 0", ["--no-python", sys.executable], False),
    ],
)
def test_exit_is_marked_only_before_the_first_collective(
    sandbox: Sandbox, code: str, flags: list[str], expected: bool
) -> None:
    job = RestartJob(sandbox, sandbox.script("train.py", SETUP + code))
    launcher = job.start_node("--node=a", *flags, env=WITH_TORCH)
    job.wait_for((sandbox.directory / "connected").exists, "the process group")
    events = job_events(sandbox, JOB, follow=True)
    events.wait_for("node.ready")
    sandbox.open("go")
    assert events.wait_for("worker.exited").get("before_first_collective", False) == expected
    job.finish(launcher, code=1)
