"""A job without checkpoints resumes from the snapshots in its nodes' memory."""

from __future__ import annotations

import os
import signal

import pytest

from support.agents import until
from support.launchers import Place
from support.runs.jobs import Job
from support.runs.probes import TIMEOUT, poll

pytestmark = pytest.mark.timeout(400)


def test_job_resumes_from_memory_when_a_node_and_then_the_last_worker_are_killed(place: Place) -> None:
    job = Job(place, "j")
    job.up()
    for node in "ab":
        job.node(node, "--ring", "--nnodes", "1:2", "--last-call", "60")
    until(lambda: {step.worker for step in job.steps() if step.step > 20} == {"a-0", "b-0"}, "training", TIMEOUT)

    def snapshot_step() -> int:
        memory = place.json("status", "--job", "j")["checkpoint"]["memory"]
        return memory["step"] if memory["nodes"] == ["a", "b"] else 0

    poll(lambda: snapshot_step() > 0, "a snapshot on both nodes")
    killed = job.pid("b-0")
    job.kill_node("a")
    os.kill(killed, signal.SIGKILL)
    until(lambda: job.pid("b-0") != killed, "the replacement to train", TIMEOUT)
    job.stop()
    (restored,) = job.events("checkpoint.restored")
    assert restored["memory"]
    assert restored["step"] > 0
    job.check()
