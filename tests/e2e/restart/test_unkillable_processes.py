"""A job continues and ends although the kernel cannot kill one of its processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from harness.events import job_events
from harness.sandbox import Sandbox
from support.restart_jobs import JOB, SCRIPT, RestartJob, wait_for_worker_process

SERVER = SCRIPT.parents[1] / "servers" / "fuse_unresponsive.py"
BLOCKING_CODE = {"rank 1": "os.stat('{}')", "the child of a rank": "os.system('cat {}')"}


@pytest.fixture
def server(sandbox: Sandbox) -> Iterator[subprocess.Popen[bytes]]:
    command = ["unshare", "--mount", sys.executable, "-P", SERVER, sandbox.directory]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        if not process.stdout.readline():
            pytest.skip("mounting a FUSE file system needs root")
        yield process
        process.kill()


def block_rank_1_and_kill_rank_0(
    job: RestartJob, server: subprocess.Popen[bytes], victim: str
) -> None:
    ranks = job.ranks(0, 2)
    path = f"/proc/{server.pid}/root{job.sandbox.directory}/file"
    job.command(1, BLOCKING_CODE[victim].format(path))
    server.stdout.readline()
    os.kill(ranks[0]["pid"], signal.SIGKILL)


@pytest.mark.parametrize("victim", BLOCKING_CODE)
def test_spare_completes_the_job_and_all_launchers_exit(
    sandbox: Sandbox, server: subprocess.Popen[bytes], victim: str
) -> None:
    job = RestartJob(sandbox)
    for node in "abc":
        job.start_node("--nnodes=2", "--max-restarts=1", "--grace=3600", f"--node={node}")
        wait_for_worker_process(sandbox, JOB, f"{node}-0")
    events = job_events(sandbox, JOB, follow=True)
    block_rank_1_and_kill_rank_0(job, server, victim)
    assert events.wait_for("node.unhealthy", node="b")["error"].startswith(f"{victim} (pid ")
    job.ranks(1, 2)
    assert not events.of("node.left")
    assert not events.of("node.unhealthy", cause="unkillable")

    sandbox.open("finish")
    for launcher in job.launchers.values():
        assert launcher.wait() == 0, launcher.shown


@pytest.mark.parametrize("victim", BLOCKING_CODE)
def test_node_returns_when_the_process_finally_exits(
    sandbox: Sandbox, server: subprocess.Popen[bytes], victim: str
) -> None:
    job = RestartJob(sandbox)
    launcher = job.start_node("--nproc-per-node=2", "--max-restarts=1")
    block_rank_1_and_kill_rank_0(job, server, victim)
    job_events(sandbox, JOB, follow=True).wait_for("node.unhealthy", cause="slow-exit")
    server.kill()
    job.ranks(1, 2)
    job.finish(launcher)
