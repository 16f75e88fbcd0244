"""Real jobs continue without a bad or drained node, even if it runs the broker."""

from __future__ import annotations

import os
import signal
import socket
from pathlib import Path

import pytest

from harness.events import job_events
from harness.sandbox import REKNIT, WITH_TORCH, Command, Sandbox
from support.launcher_comparison import forking_torchrun, result_line, run, start
from support.promises.ring_job import ring_job
from support.restart_jobs import IDLE_SCRIPT, JOB, RestartJob, wait_for_worker_process


def start_nodes(sandbox: Sandbox, names: str, broken: str, *flags: str) -> list[Command]:
    """Start a job for two nodes, and let a device fail once all nodes are ready."""
    nodes: list[Command] = []
    for name in names:
        launcher = [*REKNIT, "run", f"--job={JOB}", "--nnodes=2", f"--node={name}", *flags]
        variables = {**WITH_TORCH, "DEVICE": "cpu", "ECC_AFTER": "5" if name == broken else ""}
        nodes.append(start(sandbox, launcher, "state_on_device", "", **variables))
        if len(nodes) == 1:
            wait_for_worker_process(sandbox, JOB, f"{name}-0")
            events = job_events(sandbox, JOB, follow=True)
        events.wait_for("node.ready", node=name)
    sandbox.open("break")
    return nodes


def fault_free_result(sandbox: Sandbox) -> str:
    torchrun = forking_torchrun(2)
    return result_line(
        run(sandbox, torchrun, "state_on_device", "", DEVICE="cpu", WITHOUT_STATE="1").out
    )


@pytest.mark.parametrize("broken", "ab")
def test_spare_replaces_node_with_a_recurring_device_error(sandbox: Sandbox, broken: str) -> None:
    nodes = start_nodes(sandbox, "abc", broken)
    assert [node.wait() for node in nodes] == [0, 0, 0], [node.shown for node in nodes]
    assert result_line(line for node in nodes for line in node.out) == fault_free_result(sandbox)
    for node in nodes:
        assert "1 restart)" in node.shown
        assert f"node {broken} (host {socket.gethostname()}) was excluded" in node.shown
    sandbox.assert_no_processes()


def test_job_without_a_spare_saves_and_exits_for_a_replacement(sandbox: Sandbox) -> None:
    excluded = f"node b (host {socket.gethostname()}) was excluded"
    for node in start_nodes(sandbox, "ab", "b", "--exit-on-bad-node"):
        assert node.wait() == 68, node.shown
        assert excluded in node.shown
        assert "latest checkpoint at step" in node.shown

    requeue = [*REKNIT, "run", f"--job={JOB}", "--nproc-per-node=2"]
    resumed = run(sandbox, requeue, "state_on_device", "", DEVICE="cpu", **WITH_TORCH)
    assert result_line(resumed.out) == fault_free_result(sandbox)
    assert excluded in resumed.shown
    job = RestartJob(sandbox)
    assert excluded in job.call("report").shown
    (entry,) = job.json("report")["bad_nodes"]
    assert "uncorrectable ECC error" in entry["evidence"]


@pytest.mark.parametrize("ending", ["completion", "signal", "no peers"])
def test_drained_first_node_keeps_the_broker_running(sandbox: Sandbox, ending: str) -> None:
    job = RestartJob(sandbox, IDLE_SCRIPT)
    flags = ("--nnodes=2", "--max-restarts=3")
    first = job.start_node(*flags, "--node=a")
    wait_for_worker_process(sandbox, JOB, "a-0")
    peers = [job.start_node(*flags, "--node=b")]
    job.ranks(0, 2)
    job.call("drain", "a")
    job.wait_for(lambda: "stays until the run ends" in first.shown, "the first node's notice")

    if ending == "completion":
        peers.append(job.start_node(*flags, "--node=c"))
        job.ranks(0, 2)
        job.finish(first, *peers)
        assert f"completed: {JOB}" in first.shown
    else:
        os.kill((first if ending == "signal" else peers[0]).pid, signal.SIGTERM)
        assert first.wait() == 143, first.shown


def test_drained_first_node_keeps_the_broker_of_a_ring_running(tmp_path: Path) -> None:
    with ring_job(tmp_path) as job:
        flags = ("--ring", "--nnodes=1:2", "--nproc-per-node=1", "--last-call=0")
        job.start_node("a", *flags)
        first = job.launchers["a"]
        wait_for_worker_process(job.sandbox, job.name, "a-0")
        job.start_node("b", *flags)
        job.follow_events()
        job.wait_for_ring(2)
        job.call("drain", "a")
        job.wait_for(lambda: "stays until the run ends" in first.shown, "the first node's notice")
        job.wait_for_event("shards.committed", job.mark())
        job.call("stop")
        assert first.wait() == job.launchers["b"].wait()
        assert f"stopped: {job.name}" in first.shown
