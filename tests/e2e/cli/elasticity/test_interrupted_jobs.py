"""A scheduler preempts all nodes simultaneously, and later starts them again."""

from __future__ import annotations

import signal

from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until
from support.runs.local_job import LocalJob
from support.runs.probes import latest_checkpoint_step, poll

FLAGS = ("--ring", "--nnodes", "2:3")


def test_job_loses_no_step_when_all_nodes_are_terminated_and_a_late_node_exits(
    sandbox: Sandbox,
) -> None:
    job = LocalJob(sandbox, "j", epochs=15)
    job.pace = 0.4  # The run takes over two minutes, so the test can interrupt it.
    job.up()
    for node in "abc":
        job.start_node(node, *FLAGS)
    job.wait_until_training({"a-0", "b-0", "c-0"})

    def is_gone(worker: str) -> bool:
        status = sandbox.json("status", "--job", "j")
        states = {row["worker"]: row["state"] for row in status["workers"]}
        return worker not in status["world"]["members"] and states[worker] in {
            "lost",
            "dead",
            "finished",
        }

    job.launchers.pop("c").process.kill()
    poll(lambda: is_gone("c-0"), "the worker of the killed launcher to be reported as lost")

    for launcher in job.launchers.values():
        launcher.signal(signal.SIGTERM)
    assert [launcher.wait(TIMEOUT) for launcher in job.launchers.values()] == [143, 143]
    noted, committed = len(job.steps()), max(step.step for step in job.steps()) + 1
    assert latest_checkpoint_step(sandbox, "j") == committed
    assert sandbox.json("status", "--job", "j")["state"] == "interrupted"

    job.go()
    for node in "ab":
        job.start_node(node, *FLAGS)
    until(lambda: len(job.steps()) > noted, "training to resume", TIMEOUT, every=0.2)
    assert [launcher.wait(TIMEOUT) for launcher in job.launchers.values()] == [0, 0]
    assert min(step.step for step in job.steps()[noted:]) == committed

    assert job.start_node("c", *FLAGS).wait(TIMEOUT) == 0
    assert len(job.events("job.submitted")) == 1
    assert job.check() == job.total
    assert "insufficient-workers" not in {event["alert"] for event in job.events("monitor.alert")}
