"""Changes of membership in restart mode, with real launchers as nodes."""

from __future__ import annotations

from harness.events import job_events
from harness.sandbox import Command, Sandbox
from support.restart_jobs import IDLE_SCRIPT, JOB, READY, RestartJob, wait_for_worker_process


def test_spare_preloads_and_replaces_a_drained_node(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox)

    def start(name: str) -> Command:
        return job.start_node(
            "--max-restarts=3", "--nnodes=2", f"--node={name}", "--last-call=0", env={"NODE": name}
        )

    first = start("a")
    wait_for_worker_process(sandbox, JOB, "a-0")
    events = job_events(sandbox, JOB, follow=True)
    events.wait_for("node.ready", node="a")
    drained = start("b")
    assert [rank["environment"]["NODE"] for rank in job.ranks(0, 2)] == ["a", "b"]

    first.until(READY)
    spare = start("c")
    events.wait_for("node.ready", node="c")
    job.call("drain", "b")
    ranks = job.ranks(0, 2)
    assert [rank["environment"]["NODE"] for rank in ranks] == ["a", "c"]
    assert all(rank["preloaded"] for rank in ranks)
    assert drained.wait() == 0
    job.finish(first, spare)
    assert not list(sandbox.directory.glob("started-*-1-*")), "the job ran with a single rank"


def test_size_follows_joining_nodes_scale_and_drain(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox, IDLE_SCRIPT)
    flags = "--nnodes=1:2", "--last-call=0", "--grow-after=0"
    first = job.start_node(*flags, "--node=a")
    job.ranks(0, 1)
    second = job.start_node(*flags, "--node=b")
    job.ranks(0, 2)
    sandbox.call("scale", "3", "--job", JOB)
    assert [rank["environment"]["LOCAL_RANK"] for rank in job.ranks(0, 3)] == ["0", "1", "0"]
    sandbox.call("drain", "a-0", "--job", JOB)
    assert [rank["environment"]["LOCAL_RANK"] for rank in job.ranks(0, 2)] == ["0", "0"]
    job.finish(first, second)
    assert job.status()["failure"] is None
