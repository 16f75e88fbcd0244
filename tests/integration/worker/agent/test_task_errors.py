"""An unexpected exception in an agent's task ends the agent, which its launcher restarts."""

import pytest

from harness.sandbox import Sandbox

# The first agent fails in the task that would report the exit of its rank.
FAULT = """
import os, sys

if "reknit.worker.agent" in sys.orig_argv and not os.path.exists("started"):
    import asyncio
    from reknit.worker.agent.processes import Processes

    async def wait_for_exit(self, process):
        while not os.path.exists("started"):
            await asyncio.sleep(0.05)
        raise RuntimeError("an injected fault")

    Processes.wait_for_exit = wait_for_exit
"""
SCRIPT = """
import os, threading

if not os.path.exists("started"):
    open("started", "w").close()
    threading.Event().wait()
print("completed")
"""


@pytest.mark.slow
def test_job_completes_when_a_task_of_its_agent_raises(sandbox: Sandbox) -> None:
    sandbox.script("sitecustomize.py", FAULT)
    sandbox.script("train.py", SCRIPT)
    variables = {"PYTHONPATH": str(sandbox.directory)}
    job = sandbox.start("run", "--max-restarts=1", "train.py", variables=variables)
    assert job.wait() == 0, job.shown
    assert "RuntimeError: an injected fault" in job.shown
    assert job.out == ["completed"]
    sandbox.assert_no_processes()
