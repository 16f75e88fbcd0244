"""Real jobs with `reknit.State`.

The reference is the same script under torchrun, without failures.
"""

from __future__ import annotations

import collections
import json
import os
import signal
import sys

import pytest
import torch

import reknit
from harness.checkpoints import saved_checkpoints
from harness.events import job_events
from harness.processes import AGENT_PROCESS
from harness.sandbox import REKNIT, WITH_TORCH, Command, Sandbox
from harness.state_directory import default_checkpoint_dir
from harness.waiting import TIMEOUT, until
from support.framework_jobs import preloading
from support.launcher_comparison import (
    SCRIPTS,
    Outcome,
    forking_torchrun,
    result_line,
    run,
    run_in_sequence,
)
from support.restart_jobs import wait_for_worker_process

JOB = "state"
FSDP = {"FSDP": "1", "ACCUMULATE": "3", "EPOCHS": "8"}  # 96 steps on two ranks.


@pytest.fixture(scope="module")
def ddp_under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    scripts = {"state_training": {"ACCUMULATE": "3"}}
    return run_in_sequence(tmp_path_factory.mktemp("torchrun"), forking_torchrun(3), scripts)


@pytest.fixture(scope="module")
def fsdp_under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    scripts = {"state_training": FSDP}
    return run_in_sequence(tmp_path_factory.mktemp("torchrun"), forking_torchrun(2), scripts)[
        "state_training"
    ]


def start(sandbox: Sandbox, *flags: str, **options: str) -> Command:
    env = sandbox.env | preloading("torch.distributed.fsdp") | {"OMP_NUM_THREADS": "1"} | options
    return sandbox.start("run", "--job", JOB, *flags, str(SCRIPTS / "state_training.py"), env=env)


def result(*nodes: Command) -> str:
    for node in nodes:
        assert node.wait(TIMEOUT) == 0, node.shown
    return result_line(line for node in nodes for line in node.out)


def steps(sandbox: Sandbox, rank: int = 0) -> list[dict]:
    file = sandbox.directory / f"steps-{rank}.jsonl"
    return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def wait_for_step(sandbox: Sandbox, step: int, size: int) -> None:
    def reached() -> bool:
        assert any(command.process.poll() is None for command in sandbox.commands), (
            sandbox.commands[-1].shown
        )
        return sum(record["size"] == size for record in steps(sandbox)) >= step

    until(reached, f"{step} steps with {size} ranks", TIMEOUT, 0.1)


def assert_checkpoint_has_final_weights(sandbox: Sandbox, step: int) -> None:
    checkpoint = saved_checkpoints(default_checkpoint_dir(sandbox.home, JOB), JOB)[0].path
    loaded, weights = reknit.load(checkpoint), torch.load(sandbox.directory / "weights.pt")
    assert loaded["step"] == step
    expected = {name.removeprefix("module."): tensor for name, tensor in weights.items()}
    torch.testing.assert_close(loaded["model"], expected, rtol=0, atol=0)


def test_ddp_result_is_bitwise_identical_after_kills(
    sandbox: Sandbox, ddp_under_torchrun: dict[str, Outcome]
) -> None:
    # The kills fall in the middle of an accumulation, after the end of an epoch, and in the last
    # step.
    node = start(
        sandbox,
        "--nproc-per-node=3",
        FAULTS="1:5:kill,0:9:kill,2:24:kill",
        SNAPSHOT_EVERY="1",
        ACCUMULATE="3",
    )
    assert result(node) == ddp_under_torchrun["state_training"].result
    assert "verified" in node.shown
    assert "differs" not in node.shown
    assert len(steps(sandbox)) <= 24 + 2 + 3 + 3, "a kill repeats only its own accumulation"
    assert len((sandbox.directory / "loaded-0").read_text().split()) <= 4 * (24 + 3 * 4), (
        "skipped batches were loaded"
    )
    assert_checkpoint_has_final_weights(sandbox, 24)
    sandbox.call("checkpoints", "verify", "--job", JOB)
    sandbox.call("checkpoints", "export", "--job", JOB, "--to", "model.safetensors")
    sandbox.assert_no_processes()


def test_each_kind_of_loader_resumes_exactly(sandbox: Sandbox) -> None:
    expected = run(sandbox, [sys.executable], "state_loaders", "")
    actual = run(
        sandbox, [*REKNIT, "run", "--job", JOB], "state_loaders", "", KILL="1", **WITH_TORCH
    )
    assert actual.out == expected.out != []
    assert sandbox.json("status", "--job", JOB)["world"]["restarts"] == 2 * len(expected.out)
    assert not actual.warnings
    assert "Resume a stream without reading it again" in actual.shown


def test_loaders_with_workers_resume_exactly_without_loading_consumed_batches(
    sandbox: Sandbox,
) -> None:
    expected = result_line(run(sandbox, [sys.executable], "state_loader_workers", "").out)
    kills = "11,15,20,24,26,35,39,49,70"  # In each loop, and in the first steps after another loop.
    actual = run(
        sandbox,
        [*REKNIT, "run", "--job", JOB],
        "state_loader_workers",
        "",
        KILL_AT=kills,
        **WITH_TORCH,
    )
    assert result_line(actual.out) == expected, actual.shown
    assert sandbox.json("status", "--job", JOB)["world"]["restarts"] == len(kills.split(","))
    assert not actual.warnings
    assert actual.shown.count("loading and discarding") == 1, (
        "only the loop with replay=True loads batches again"
    )
    # The first restart resumes after step 9 or 10. Its round starts at batch 8, and two batches are
    # prefetched.
    assert len((sandbox.directory / "loaded-persistent-1").read_text().split()) <= 12 + 2 - 8


def test_undeclared_counter_is_reported(sandbox: Sandbox) -> None:
    shown = run(sandbox, [*REKNIT, "run"], "state_undeclared", "", code=1, **WITH_TORCH).shown
    assert "differs" in shown
    assert "verified" not in shown


def test_code_between_loops_computes_same_values_after_restart(sandbox: Sandbox) -> None:
    expected = run(sandbox, [sys.executable], "state_phases", "")
    actual = run(
        sandbox,
        [*REKNIT, "run", "--job", JOB],
        "state_phases",
        "",
        KILL_AT="16,22,29",
        **WITH_TORCH,
    )
    assert result_line(actual.out) == result_line(expected.out)
    assert sandbox.json("status", "--job", JOB)["world"]["restarts"] == 3


def test_fsdp_resumes_from_other_node_when_node_is_lost(
    sandbox: Sandbox, fsdp_under_torchrun: Outcome
) -> None:
    """The snapshots that are due after steps 4 and 8 wait for the optimizer steps in steps 6 and
    9.
    """

    def node(name: str) -> Command:
        return start(
            sandbox, "--nnodes=2", "--node", name, FAULTS="1:11:pause", SNAPSHOT_EVERY="4", **FSDP
        )

    first = node("a")
    wait_for_worker_process(sandbox, JOB, "a-0")
    job_events(sandbox, JOB, follow=True).wait_for("node.ready", node="a")
    second = node("b")
    until((sandbox.directory / "pause-11").exists, "step 11", TIMEOUT)
    second.signal(signal.SIGKILL)
    assert result(first, node("c")) == fsdp_under_torchrun.result
    assert [record["step"] for record in steps(sandbox)].count(1) == 1, (
        "training started again from the beginning"
    )
    assert_checkpoint_has_final_weights(sandbox, 96)
    sandbox.assert_no_processes()


def test_resizing_in_mid_epoch_uses_every_sample_once_and_repeats_no_step(sandbox: Sandbox) -> None:
    """The script has both a sharded model and a replicated critic."""
    samples = 1200
    # Batch normalization would reject a last batch of one sample.
    options = {
        "FSDP": "1",
        "SAMPLES": str(samples),
        "EPOCHS": "1",
        "SLOW_UNTIL_SIZE": "4",
        "NORM": "LayerNorm",
    }
    node = start(sandbox, "--nproc-per-node=3", "--node=a", "--grow-after=0", **options)
    wait_for_step(sandbox, 3, size=3)
    sandbox.call("drain", "a-2", "--job", JOB)
    wait_for_step(sandbox, 3, size=2)
    sandbox.call("scale", "4", "--job", JOB)
    result(node)

    assert [record["step"] for record in steps(sandbox)] == list(range(1, len(steps(sandbox)) + 1))
    used = collections.Counter(
        sample for rank in range(4) for one in steps(sandbox, rank) for sample in one["samples"]
    )
    # The remainder is always a multiple of 4, so there is no padding.
    assert used == dict.fromkeys(range(samples), 1)
    assert collections.Counter(line.strip() for line in node.out if "RESIZED" in line) == {
        "RESIZED 3 2": 2,
        "RESIZED 2 4": 4,
    }


def test_same_command_resumes_after_ctrl_c_and_after_stop_without_broker(
    sandbox: Sandbox, fsdp_under_torchrun: Outcome
) -> None:
    flags = "--nproc-per-node=2", "--checkpoint-dir", str(sandbox.directory / "checkpoints")
    node = start(sandbox, *flags, SLOW_UNTIL_SIZE="3", **FSDP)
    wait_for_step(sandbox, 2, size=2)
    node.signal(signal.SIGINT)
    assert node.wait(TIMEOUT) == 128 + signal.SIGINT, node.shown
    assert node.shown.count("KeyboardInterrupt") == 2, node.shown
    assert "Traceback" not in node.shown
    assert f"--job {JOB}" in node.shown, "the summary does not explain how to resume"

    node = start(sandbox, *flags, SLOW_UNTIL_SIZE="3", **FSDP)
    wait_for_step(sandbox, len(steps(sandbox)) + 2, size=2)
    os.kill(node.pid, signal.SIGSTOP)  # The launcher would restart the broker.
    for pid in sandbox.pids("nats-server"):
        os.kill(pid, signal.SIGKILL)
    for pid in sandbox.pids(AGENT_PROCESS):
        os.kill(pid, signal.SIGTERM)
    until(lambda: not sandbox.pids("reknit worker"), "the ranks stop", TIMEOUT, 0.2)
    node.signal(signal.SIGKILL)
    node.wait(TIMEOUT)
    sandbox.assert_no_processes(TIMEOUT)
    assert len(steps(sandbox)) < 96

    node = start(sandbox, *flags, REKNIT_HOME=str(sandbox.home / "new machine"), **FSDP)
    assert result(node) == fsdp_under_torchrun.result
    numbers = [record["step"] for record in steps(sandbox)]
    assert sorted(set(numbers)) == list(range(1, 97))
    assert len(numbers) <= 96 + 2, "each stop may repeat only the step after its checkpoint"
