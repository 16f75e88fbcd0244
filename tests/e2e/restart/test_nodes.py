"""Changes of membership in restart mode, with real launchers as nodes."""

from __future__ import annotations

import signal

from harness.events import job_events
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT
from support.restart_jobs import JOB, READY, RestartJob, wait_for_worker_process


def test_fixed_size_job_waits_for_replacement_node_and_spare_preloads(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox)

    def start(name: str) -> Command:
        return job.start_node(
            "--nnodes", "2", "--node", name, "--last-call", "0", env={"NODE": name}
        )

    first = start("a")
    wait_for_worker_process(sandbox, JOB, "a-0")
    events = job_events(sandbox, JOB, follow=True)
    events.wait_for("node.ready", node="a")
    second = start("b")
    assert [rank["environment"]["NODE"] for rank in job.ranks(0, 2)] == ["a", "b"]

    second.signal(signal.SIGKILL)
    events.wait_for("worker.failed", worker="b-0")
    assert job.status()["world"]["status"] == "paused"
    third = start("c")
    assert [rank["environment"]["NODE"] for rank in job.ranks(1, 2)] == ["a", "c"]

    first.until(READY)
    spare = start("d")
    events.wait_for("node.ready", node="d")
    sandbox.call("drain", "c", "--job", JOB)
    ranks = job.ranks(1, 2)
    assert [(rank["environment"]["NODE"], rank["preloaded"]) for rank in ranks] == [
        ("a", True),
        ("d", True),
    ]
    assert third.wait(TIMEOUT) == 0
    job.finish(first, spare)
    assert not list(sandbox.directory.glob("started-*-1-*")), "the job ran with a single rank"


def test_size_follows_joining_nodes_scale_and_drain(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox)
    first = job.start_node("--nnodes", "1:2", "--node", "a", "--last-call", "0")
    job.ranks(0, 1)
    second = job.start_node("--nnodes", "1:2", "--node", "b")
    job.ranks(0, 2)
    sandbox.call("scale", "3", "--job", JOB)
    assert [rank["environment"]["LOCAL_RANK"] for rank in job.ranks(0, 3)] == ["0", "1", "0"]
    sandbox.call("drain", "a-0", "--job", JOB)
    assert [rank["environment"]["LOCAL_RANK"] for rank in job.ranks(0, 2)] == ["0", "0"]
    job.finish(first, second)
    assert job.status()["failure"] is None
