"""Real jobs that meet an outage, a hang outside collectives, or the loss of a node that they
need.
"""

from __future__ import annotations

import psutil

from harness.checkpoints import contains_checkpoint
from harness.sandbox import WITH_TORCH, Sandbox
from harness.waiting import TIMEOUT, until
from support.restart_jobs import IDLE_SCRIPT, JOB, RestartJob

SCRIPT = """
import os, time, torch, torch.distributed as dist, reknit
dist.init_process_group("gloo")
state = reknit.State(model=torch.nn.Linear(2, 2))
attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
for step in state.loop(range({steps})):
    print("step", step, "of attempt", attempt, flush=True)
    time.sleep(0.2)
    if step == 20:
        {fault}
dist.destroy_process_group()
"""


def test_run_that_has_worked_retries_a_repeated_failure(sandbox: Sandbox) -> None:
    sandbox.env |= WITH_TORCH
    sandbox.script("train.py", SCRIPT.format(steps=22, fault="assert attempt == 2"))
    run = sandbox.call("run", "--job", JOB, "train.py")
    assert "step 21 of attempt 2" in run.out
    assert "waiting to retry" in sandbox.call("report", "--job", JOB).shown


def test_stuck_after_restarts_ranks_that_hang_outside_collectives(sandbox: Sandbox) -> None:
    sandbox.env |= WITH_TORCH
    sandbox.script("train.py", SCRIPT.format(steps=22, fault="time.sleep(0 if attempt else 9999)"))
    run = sandbox.call("run", "--nproc-per-node=2", "--stuck-after=5", "train.py")
    assert "no rank has completed a step" in run.shown


def test_ranks_keep_running_while_a_needed_node_is_suspended(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox, IDLE_SCRIPT)
    nodes = [
        job.start_node("--nnodes=2", f"--node={name}", "--unresponsive-timeout=1") for name in "ab"
    ]
    job.ranks(0, 2)
    (agent,) = (
        one for one in psutil.Process(nodes[1].pid).children() if "agent" in " ".join(one.cmdline())
    )
    agent.suspend()
    nodes[0].until("heartbeats-missed")
    agent.resume()
    job.finish(*nodes)
    assert job.status()["world"]["restarts"] == 0


def test_job_saves_and_exits_when_a_needed_node_stays_unresponsive(sandbox: Sandbox) -> None:
    sandbox.env |= WITH_TORCH
    sandbox.script("train.py", SCRIPT.format(steps=10**6, fault="pass"))
    flags = (
        "run",
        "--job",
        JOB,
        "--nnodes=2",
        "--unresponsive-timeout=1",
        "--rdzv-conf=join_timeout=30",
    )
    survivor = sandbox.start(*flags, "--node=a", "train.py")
    survivor.until("waiting for 1 more node")
    other = sandbox.start(*flags, "--node=b", "train.py")
    until(lambda: "step 20 of attempt 0" in survivor.out, "step 20", TIMEOUT)
    launcher = psutil.Process(other.pid)
    for process in (launcher, *launcher.children(recursive=True)):
        process.suspend()
    assert survivor.wait(TIMEOUT) == 69, survivor.shown
    assert contains_checkpoint(sandbox.directory), survivor.shown
