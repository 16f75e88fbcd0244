"""Restart mode gives the results of torchrun.

The reference is a torchrun job without `State` or failures.
"""

from __future__ import annotations

import json
import random
import signal
import socket
from pathlib import Path

import pytest

from harness.job import Job, reknit_run, torchrun
from harness.processes import send_signal
from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT
from support import gpu_jobs
from support.launcher_comparison import forking_torchrun, start
from support.promises import workload
from support.promises.ring_job import Json
from support.restart_jobs import READY

DDP_SCRIPT = str(Path(workload.__file__).with_name("ddp_script.py"))
STATE_SCRIPT = str(Path(workload.__file__).with_name("state_script.py"))
# This script never loads its checkpoint, so a restart would overwrite it. It crashes once.
OVERWRITES_ITS_CHECKPOINT = """
import os, signal
from pathlib import Path

for step in range(1, 41):
    if step % 10 == 0:
        Path("best").write_text(str(step))
        print("saved", step, flush=True)
    if step == 35 and not Path("crashed").exists():
        Path("crashed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
"""
# Each rank has its own generator, so a resume needs the snapshots of both nodes.
SUMS_RANDOM_NUMBERS = """
import os, random, threading, reknit, torch, torch.distributed as dist

dist.init_process_group("gloo")
random.seed(dist.get_rank())
state = reknit.State(total=0, snapshot_every=1)
for step in state.loop(range(10)):
    number = torch.tensor(random.getrandbits(32))
    dist.all_reduce(number)
    state.total += number.item()
    if step == 6 and "WAIT" in os.environ:
        print("waiting for the kill", flush=True)
        threading.Event().wait()
print("total", state.total)
dist.destroy_process_group()
"""
WAITS_FOR_NEW_CODE = """
import os, time, package
print("version", package.VERSION, "restarts", os.environ["TORCHELASTIC_RESTART_COUNT"])
while package.VERSION == 1:
    time.sleep(0.05)
"""


def results(directory: Path) -> list[Json]:
    """Return what each rank of the last attempt reported, in rank order."""
    return [json.loads(file.read_text()) for file in sorted(directory.glob("result-*.json"))]


def run_torchrun(directory: Path, script: str, ranks: int) -> list[Json]:
    variables = {
        "OMP_NUM_THREADS": "1",
        "WITHOUT_STATE": "1",
        "PYTHONPATH": str(Path(script).parent),
    }
    with Sandbox(directory) as sandbox:
        job = sandbox.spawn([*forking_torchrun(ranks), script], variables=variables)
        assert job.wait() == 0, job.shown
    assert len(results(directory)) == ranks
    return results(directory)


def run_with_kill(sandbox: Sandbox, script: str, ranks: int, *, kill_at: int) -> list[Json]:
    env = sandbox.env | {"OMP_NUM_THREADS": "1", "KILL_AT": str(kill_at)}
    sandbox.call("run", "--standalone", f"--nproc-per-node={ranks}", script, env=env)
    events = [row["event"] for row in sandbox.json("events", "--area", "worker")]
    assert -signal.SIGKILL in [
        event["code"] for event in events if event["kind"] == "worker.exited"
    ]
    sandbox.assert_no_processes()
    return results(sandbox.directory)


def test_failure_ends_a_script_that_is_not_known_to_resume(sandbox: Sandbox) -> None:
    sandbox.script("train.py", OVERWRITES_ITS_CHECKPOINT)
    for launcher in torchrun(1), reknit_run(1):
        job = sandbox.spawn([*launcher, "train.py"])
        assert job.wait() == 1, job.shown
        assert job.out == ["saved 10", "saved 20", "saved 30"]
        assert (sandbox.directory / "best").read_text() == "30"
        for name in "best", "crashed":
            (sandbox.directory / name).unlink()
    for advice in "to enable restarts", "reknit.State", "--attach", "--max-restarts":
        assert advice in job.err[-1], job.shown
    sandbox.assert_no_processes()


def test_unchanged_script_on_two_nodes_gives_the_results_of_torchrun_after_a_kill(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The kill is in the second of three epochs of 10 steps, so two epochs follow the restart."""
    reference = run_torchrun(tmp_path_factory.mktemp("torchrun"), DDP_SCRIPT, 2)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    flags = ("--nnodes=2", "--nproc-per-node=1", "--master-addr=127.0.0.1", f"--master-port={port}")
    command = ("run", *flags, "--max-restarts=1")
    sandbox.env |= WITH_TORCH

    def start_node(rank: int, secret: str) -> Command:
        env = sandbox.env | {
            "OMP_NUM_THREADS": "1",
            "KILL_AT": "15",
            "REKNIT_HOME": f"{sandbox.home}-{rank}",
            "REKNIT_SECRET": secret,
        }
        return sandbox.start(*command, f"--node-rank={rank}", DDP_SCRIPT, env=env)

    first = start_node(0, "the shared secret")
    intruder = start_node(1, "a different secret")
    assert intruder.wait(TIMEOUT) == 77, intruder.shown
    for node in (start_node(1, "the shared secret"), first):
        assert node.wait(TIMEOUT) == 0, node.shown
    expected = [result | {"restarts": 1, "steps": 20} for result in reference]
    assert results(sandbox.directory) == expected


@pytest.mark.slow
def test_state_gives_bitwise_identical_weights_when_a_rank_is_killed(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """With three ranks, the order of the additions matters.

    The kill is in the second of three epochs of 7 steps.
    """
    expected = run_torchrun(tmp_path_factory.mktemp("torchrun"), STATE_SCRIPT, 3)
    sandbox.env |= WITH_TORCH
    actual = run_with_kill(sandbox, STATE_SCRIPT, 3, kill_at=11)
    assert [rank["digest"] for rank in actual] == [rank["digest"] for rank in expected]
    assert [rank["restarts"] for rank in actual] == [1, 1, 1]
    assert all(rank["steps"] < expected[0]["steps"] for rank in actual), (
        "the ranks did not resume from a snapshot"
    )


@pytest.mark.slow
def test_state_resumes_from_the_replica_when_a_node_is_lost(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SUMS_RANDOM_NUMBERS)
    job = Job(sandbox, "replica")
    # Each node imports torch only once. Without an optimizer, the script needs no `torch._dynamo`.
    job.variables = {name: text.replace("torch._dynamo,", "") for name, text in WITH_TORCH.items()}
    job.up()
    command = "--nnodes=2", "--nproc-per-node=1", "train.py"
    survivor = job.launch(*command, node="a")
    job.launch(*command, node="b", variables={"WAIT": "1"}).until("waiting for the kill")
    job.kill_node("b")
    replacement = job.launch(*command, node="c")

    generators = random.Random(0), random.Random(1)
    total = sum(generator.getrandbits(32) for generator in generators for _ in range(10))
    for node in survivor, replacement:
        assert job.wait_for_exit(node) == 0, node.shown
        assert f"total {total}" in node.out  # gloo prints its connections in torch 2.9.
    assert "from memory" in survivor.shown + replacement.shown, job.describe()


def test_state_survives_a_flipped_bit_a_nan_a_kill_and_a_preemption(sandbox: Sandbox) -> None:
    """The script takes 40 steps, and saves a snapshot after every eighth step."""
    script = "numerical_loop"
    reference = start(sandbox, forking_torchrun(3), script, "", "plain")
    assert reference.wait() == 0, reference.shown

    jobs = gpu_jobs.GpuJobs(sandbox, sandbox.directory)
    faults = "flip=4 nan=12 kill=27 stop=32"
    flags = f"--on-resume-mismatch=stop --grace={TIMEOUT}"
    preempted = jobs.start(faults, script=script, ranks=3, flags=flags)
    preempted.until("waiting for the stop")
    send_signal(signal.SIGTERM, *sandbox.processes())
    sandbox.open("continue")
    assert preempted.wait() == 128 + signal.SIGTERM, preempted.shown
    assert "model.module.3.weight differed" in preempted.shown
    assert "resuming after step 24 from memory" in preempted.shown

    resumed = jobs.run(faults, script=script, ranks=3, flags=flags)
    assert "resuming after step 32 from checkpoint" in resumed.shown
    assert gpu_jobs.results(resumed) == gpu_jobs.results(reference)
    assert len(list(sandbox.directory.glob("fault-*"))) == 4, "a fault was not injected"


@pytest.mark.slow
def test_restart_loads_changed_package_without_state(sandbox: Sandbox) -> None:
    (sandbox.directory / "site-packages").mkdir()
    package = sandbox.script("site-packages/package.py", "VERSION = 1")
    sandbox.script("train.py", WAITS_FOR_NEW_CODE)
    env = sandbox.env | {"PYTHONPATH": str(package.parent)}
    run = sandbox.start("run", "--job", "t", "--max-restarts", "0", "train.py", env=env)
    run.until(READY)
    assert (
        "reknit.State" in sandbox.call("restart", "--job", "t", "--skip-steps", "5", code=2).shown
    )
    package.write_text("VERSION = 22")
    sandbox.call("restart", "--job", "t")
    assert run.wait() == 0, run.shown
    assert "version 22 restarts 0" in run.shown
