"""Real jobs with `reknit.State`. The reference is the same script under torchrun, without failures."""

from __future__ import annotations

import collections
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import reknit
from support.agents import until
from support.launchers import Command, Place

pytestmark = pytest.mark.timeout(900)
SCRIPT = str(Path(__file__).parents[2] / "support" / "scripts" / "state_training.py")
TIMEOUT = 400.0  # Only reached if a test fails.
slow = pytest.mark.slow


def under_torchrun(place: Place, kind: str, ranks: int, **options: str) -> str:
    folder = place.folder / "torchrun"
    folder.mkdir()
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]
    env = place.env | {"OMP_NUM_THREADS": "1"} | options
    done = subprocess.run([*launcher, SCRIPT, kind], cwd=folder, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def start(place: Place, kind: str, *flags: str, **options: str) -> Command:
    return place.start(
        "run", "--job", "state", *flags, SCRIPT, kind, env=place.env | {"OMP_NUM_THREADS": "1"} | options
    )


def result(*nodes: Command) -> str:
    for node in nodes:
        assert node.wait(TIMEOUT) == 0, node.shown
    (line,) = (line.strip() for node in nodes for line in node.out if line.startswith("RESULT"))
    return line


def steps(place: Place, rank: int = 0) -> list[dict]:
    file = place.folder / f"steps-{rank}.jsonl"
    return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def wait_for_step(place: Place, step: int, size: int) -> None:
    def reached() -> bool:
        assert any(command.process.poll() is None for command in place.commands), place.commands[0].shown
        return sum(record["size"] == size for record in steps(place)) >= step

    until(reached, f"{step} steps with {size} ranks", TIMEOUT)


@pytest.mark.parametrize("kind", ["ema", *(pytest.param(kind, marks=slow) for kind in ("gan", "contrastive", "fsdp"))])
def test_result_is_bitwise_identical_after_kills(place: Place, kind: str) -> None:
    # The kills fall in the middle of an accumulation, after the end of an epoch, and in the last step.
    node = start(
        place, kind, "--nproc-per-node=3", FAULTS="1:5:kill,0:9:kill,2:24:kill", SNAPSHOT_EVERY="1", ACCUMULATE="3"
    )
    assert result(node) == under_torchrun(place, kind, 3, ACCUMULATE="3")
    assert "resume verified" in node.shown
    assert "differs" not in node.shown
    assert len(steps(place)) <= 24 + 3 * 2
    assert len((place.folder / "loaded-0").read_text().split()) <= 4 * (24 + 3 * 3), "skipped batches were loaded"

    (checkpoint,) = (place.home / "jobs" / "state" / "checkpoints" / "state").glob("step-*")
    loaded, weights = reknit.load(checkpoint), torch.load(place.folder / "weights.pt")
    assert loaded["step"] == 24
    expected = {name.removeprefix("module."): tensor for name, tensor in weights.items()}
    torch.testing.assert_close(loaded["model"], expected, rtol=0, atol=0)
    place.call("checkpoints", "verify", "--job", "state", within=TIMEOUT)
    place.call("checkpoints", "export", "--job", "state", "--to", "model.safetensors", within=TIMEOUT)
    place.nothing_left()


@pytest.mark.parametrize(
    "loader", ["workers", *(pytest.param(name, marks=slow) for name in ("shuffle", "generator", "stateful", "stream"))]
)
def test_loader_resumes_exactly(place: Place, loader: str) -> None:
    node = start(place, "ema", LOADER=loader, FAULTS="0:12:kill,0:17:kill", SNAPSHOT_EVERY="1")
    assert result(node) == under_torchrun(place, "ema", 1, LOADER=loader)
    assert node.shown.count("reknit: resume verified") >= 1
    assert "warning" not in node.shown


def test_code_around_the_loops_computes_the_same_values_again(place: Place) -> None:
    script, env = str(Path(SCRIPT).with_name("state_phases.py")), place.env | {"OMP_NUM_THREADS": "1"}
    plain = subprocess.run([sys.executable, script], cwd=place.folder, env=env, capture_output=True, check=True)
    node = place.start("run", script, env=env | {"KILL_AT": "16,22,29"})
    assert result(node) == plain.stdout.decode().strip()
    assert "3 restarts" in node.shown


def test_undeclared_counter_and_inexact_loader_are_reported(place: Place) -> None:
    node = start(place, "ema", LOADER="persistent", UNDECLARED="1", FAULTS="0:5:kill", SNAPSHOT_EVERY="1")
    result(node)
    assert "may not resume exactly: with persistent_workers=True" in node.shown
    assert "resume differs: after step 4, the weights of rank 0" in node.shown
    assert "resume verified" not in node.shown


def test_fsdp_resumes_from_the_other_node_when_a_node_is_lost(place: Place) -> None:
    def node(name: str) -> Command:
        return start(place, "fsdp", "--nnodes=2", "--node", name, FAULTS="1:13:pause", SNAPSHOT_EVERY="4")

    first = node("a")
    first.until("waiting for 1 more node", TIMEOUT)
    second = node("b")
    until((place.folder / "pause-13").exists, "step 13", TIMEOUT)
    second.signal(signal.SIGKILL)
    assert result(first, node("c")) == under_torchrun(place, "fsdp", 2)
    assert "from memory" in first.shown
    place.nothing_left()


@pytest.mark.parametrize("kind", ["fsdp", pytest.param("gan", marks=slow)])
def test_resizing_in_mid_epoch_uses_every_sample_once_and_repeats_no_step(place: Place, kind: str) -> None:
    samples = 2400
    # Batch normalization would reject a last batch of one sample.
    options = {"SAMPLES": str(samples), "EPOCHS": "1", "SLOW_UNTIL_SIZE": "4", "NORM": "LayerNorm"}
    node = start(place, kind, "--nproc-per-node=3", "--node=a", **options)
    wait_for_step(place, 3, size=3)
    place.call("drain", "a-2", "--job", "state", within=TIMEOUT)
    wait_for_step(place, 3, size=2)
    place.call("scale", "4", "--job", "state", within=TIMEOUT)
    result(node)

    assert [record["step"] for record in steps(place)] == list(range(1, len(steps(place)) + 1))
    used = collections.Counter(sample for rank in range(4) for one in steps(place, rank) for sample in one["samples"])
    assert used == dict.fromkeys(range(samples), 1)  # The remainder is always a multiple of 4, so there is no padding.
    assert "from 3 to 2, and the global batch size from 12 to 8" in node.shown
    assert collections.Counter(line.strip() for line in node.out if "RESIZED" in line) == {
        "RESIZED 3 2": 2,
        "RESIZED 2 4": 4,
    }


def test_interrupt_saves_without_the_broker_and_the_same_command_resumes(place: Place) -> None:
    flags = "--nproc-per-node=2", "--checkpoint-dir", str(place.folder / "checkpoints")
    node = start(place, "ema", *flags, EPOCHS="30", SLOW_UNTIL_SIZE="3")
    wait_for_step(place, 3, size=2)
    os.kill(node.pid, signal.SIGSTOP)  # The launcher would restart the broker.
    for pid in place.pids("nats-server"):
        os.kill(pid, signal.SIGKILL)
    for pid in place.pids("reknit.worker.agent"):
        os.kill(pid, signal.SIGTERM)
    until(lambda: not place.pids("reknit worker"), "the ranks stop", TIMEOUT)
    node.signal(signal.SIGKILL)
    node.wait(TIMEOUT)
    place.nothing_left(TIMEOUT)

    again = start(place, "ema", *flags, EPOCHS="30", REKNIT_HOME=str(place.home / "new machine"))
    assert result(again) == under_torchrun(place, "ema", 2, EPOCHS="30")
    assert "from checkpoint" in again.shown
    assert [record["step"] for record in steps(place)] == list(range(1, 361))


def test_ctrl_c_reaches_the_script_without_a_traceback_and_the_summary_says_how_to_resume(place: Place) -> None:
    node = start(place, "ema", "--nproc-per-node=2", EPOCHS="30", SLOW_UNTIL_SIZE="3")
    wait_for_step(place, 2, size=2)
    node.signal(signal.SIGINT)
    assert node.wait(TIMEOUT) == 128 + signal.SIGINT, node.shown
    assert node.shown.count("KeyboardInterrupt") == 2, node.shown
    assert "Traceback" not in node.shown
    assert f"checkpoint at step {len(steps(place))}: the same command with --job state" in node.shown


def test_ordered_reduction_agrees_with_stock_ddp_and_rejects_a_second_hook(place: Place) -> None:
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=3"]
    script = Path(SCRIPT).with_name("ordered_reduction.py")
    done = subprocess.run([*launcher, str(script)], env=place.env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
