"""All workers of a job are killed, and it has no checkpoint: it goes on from what its nodes have in memory."""

from __future__ import annotations

import os
import signal

import pytest

from support.agents import until
from support.launchers import Place
from support.runs.jobs import PATIENCE, Job

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def kill(job: Job, *workers: str) -> int:
    """SIGKILL them, and wait until each trains again; returns how many steps were done again."""
    before = {job.pid(worker) for worker in workers}
    for pid in before:
        os.kill(pid, signal.SIGKILL)
    last, known = max(step.step for step in job.steps()), len(job.steps())

    def again() -> bool:
        return {step.worker for step in job.steps()[known:] if step.pid not in before} >= set(workers)

    until(again, f"{workers} train again", PATIENCE)
    return last + 1 - min(step.step for step in job.steps()[known:] if step.pid not in before)


def test_a_job_whose_workers_are_all_killed_goes_on_from_memory(place: Place) -> None:
    job = Job(place, "j")
    job.up()
    for node in "ab":
        job.node(node, "--ring", "--nnodes", "1:2", "--last-call", "60")
    until(lambda: {step.worker for step in job.steps() if step.step > 20} == {"a-0", "b-0"}, "both train", PATIENCE)
    shown = place.call("status", "--job", "j").shown
    assert "in the memory of a, b" in shown, shown
    first = kill(job, "a-0", "b-0")
    job.kill_node("a")  # a whole node, and a moment later the worker of the other one
    second = kill(job, "b-0")
    assert max(first, second) < 20, "they went on from the last steps"
    job.stop()
    restored = job.events("checkpoint.restored")
    assert [event["memory"] for event in restored] == [True, True], restored
    job.check()
