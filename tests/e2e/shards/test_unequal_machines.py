"""A job in which one worker is much slower than the others."""

from __future__ import annotations

from harness.sandbox import Sandbox
from support.runs.local_job import LocalJob
from support.runs.step_notes import SCRIPT


def test_slow_worker_gets_fewer_slots(sandbox: Sandbox) -> None:
    script = SCRIPT.replace("sleep(pace)", "sleep(pace * (40 if ring.id == 'n-2' else 1))")
    job = LocalJob(sandbox, "j", script=script)
    job.start_node("n", "--ring", "--nproc-per-node=3")

    def slots_of_slow_worker() -> list[int]:
        return [step.slots for step in job.steps() if step.worker == "n-2"]

    job.wait_for(lambda: slots_of_slow_worker()[-3:] == [1, 1, 1], "one slot for the slow worker")
    job.stop()
    job.check()
