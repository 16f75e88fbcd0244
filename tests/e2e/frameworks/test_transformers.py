"""A transformers Trainer with `attach` gives the results of the script without it under
torchrun.
"""

from __future__ import annotations

import collections
import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest

from harness.job import reknit_run, torchrun
from harness.sandbox import REKNIT, WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.clusters import free_ports
from support.launcher_comparison import SCRIPTS, run, start
from support.restart_jobs import wait_for_worker_process

SCRIPT = "trainer_features"  # An epoch has six steps of twelve samples.
MODULES = "datasets,peft,transformers.trainer,transformers.models.bert.modeling_bert,transformers.models.gpt2.modeling_gpt2"
PRELOADED = {
    "REKNIT_PRELOAD_MODULES": f"{WITH_TORCH['REKNIT_PRELOAD_MODULES']},{MODULES}",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",  # The forkserver must not have threads.
}
"""Importing these modules in every process would take most of the time of the tests."""
KILLED = [
    # The kills hit a save, the step after an epoch, and the time after an early stop has loaded the
    # best model.
    ("eval mlm grouped", "save:6 step:7 end:15", [3, 6, 12]),
    ("mlm workers persistent unseedable", "step:7 step:11", [6, 9]),
    # The Trainer's latest checkpoint is incomplete, and then newer than the snapshot.
    ("save latest held", "save:8 step:11", [6, 9]),
    ("fsdp lora", "step:4 epoch:12 end:18", [3, 9, 18]),
    ("stream mlm", "step:10 step:13", [9, 12]),
    ("stream mlm stateful", "step:10 step:13", [9, 12]),
]


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run the script without `attach` under torchrun.

    Each result is in a directory that is named for its features.
    """
    sandbox = Sandbox(tmp_path_factory.mktemp("torchrun"))
    runs = [
        {"FEATURES": features, "OUT": features}
        for features in ("save", "workers", *(row[0] for row in KILLED))
    ]
    runs.append({"FEATURES": "", "OUT": "continued", "CHECKPOINT": "save/output/checkpoint-8"})
    try:
        arguments = str(SCRIPTS / f"{SCRIPT}.py"), MODULES, json.dumps(runs)
        job = start(sandbox, torchrun(3), "fork_each", "", *arguments)
        assert job.wait(2 * TIMEOUT) == 0, job.shown
    finally:
        sandbox.clean()
    return sandbox.directory


def result(out: Path) -> dict[str, Any]:
    return json.loads((out / "result.json").read_text())


def attached(
    sandbox: Sandbox, features: str, *, ranks: int = 3, code: int = 0, **variables: str
) -> Command:
    variables = {"FEATURES": features, "ATTACH": "3", **PRELOADED, **variables}
    return run(
        sandbox, reknit_run(ranks, "--job=trainer"), SCRIPT, "actual", code=code, **variables
    )


def first_steps(sandbox: Sandbox) -> list[int]:
    return list(map(int, (sandbox.directory / "actual" / "started").read_text().split()))


def samples_by_step(out: Path) -> dict[str, list[str]]:
    found = collections.defaultdict(list)
    for path in out.glob("trained-*"):
        for step, sample in map(str.split, path.read_text().splitlines()):
            found[step].append(sample)
    return {step: sorted(samples) for step, samples in found.items()}


def stop_in_step(sandbox: Sandbox, features: str, step: int) -> None:
    launcher = reknit_run(3, "--job=trainer", "--node=a", f"--grace={TIMEOUT}")
    job = start(
        sandbox,
        launcher,
        SCRIPT,
        "actual",
        FEATURES=features,
        ATTACH="3",
        STOP=str(step),
        **PRELOADED,
    )
    until(
        lambda: len(list(sandbox.directory.glob("actual/waiting-*"))) == 3, f"step {step}", TIMEOUT
    )
    for pid in (job.pid, *sandbox.pids("reknit worker trainer/a-0")):
        os.kill(pid, signal.SIGTERM)
    sandbox.open("signaled")
    assert job.wait(TIMEOUT) != 0, job.shown
    assert f"saved step {step}" in job.shown


@pytest.mark.parametrize(("features", "kills", "resumed"), KILLED)
def test_killed_trainer_has_the_same_weights_logs_and_checkpoints(
    sandbox: Sandbox, references: Path, features: str, kills: str, resumed: list[int]
) -> None:
    expected = result(references / features)
    job = attached(sandbox, features, KILLS=kills)
    assert result(sandbox.directory / "actual") == expected, job.shown
    assert first_steps(sandbox) == [0, *resumed]
    # A stream's random collator, or its shuffle buffer if it has one, could prevent an exact
    # resume.
    assert ("reknit: warning" in job.shown) == ("stream" in features), job.shown
    assert ("loading and discarding" in job.shown) == (features == "stream mlm")
    assert "resume differs" not in job.shown


def test_replacement_node_resumes_without_a_shared_disk(sandbox: Sandbox) -> None:
    """Each node has its own working directory, and with it its own `output_dir` and checkpoint
    directory.
    """
    run(sandbox, torchrun(2), SCRIPT, "expected", FEATURES="")
    expected = result(sandbox.directory / "expected")
    machines = {name: Sandbox(sandbox.directory / name) for name in "abc"}
    endpoint = f"--rdzv-endpoint=127.0.0.1:{free_ports(1)[0]}"

    def node(name: str, **variables: str) -> Command:
        machines[name].directory.mkdir()
        launcher = [*REKNIT, "run", "--nnodes=2", "--rdzv-backend=c10d", endpoint, "--job=trainer"]
        variables |= {"REKNIT_SECRET": "0" * 64, "FEATURES": "", "ATTACH": "3", **PRELOADED}
        return start(machines[name], [*launcher, f"--node={name}"], SCRIPT, "actual", **variables)

    try:
        first = node("a")
        wait_for_worker_process(machines["a"], "trainer", "a-0")
        lost = node("b", STOP="11")
        until(lambda: list(machines["b"].directory.glob("actual/waiting-*")), "step 11", TIMEOUT)
        machines["b"].clean()
        lost.wait(TIMEOUT)
        shutil.rmtree(machines["b"].directory)
        for command in (node("c"), first):
            assert command.wait(TIMEOUT) == 0, command.shown
    finally:
        for machine in machines.values():
            machine.clean()
    (chief,) = (
        machine
        for machine in machines.values()
        if (machine.directory / "actual/result.json").exists()
    )
    assert result(chief.directory / "actual") == expected
    assert "resuming after step 9 from memory" in first.shown


def test_late_resume_does_not_load_the_consumed_samples(sandbox: Sandbox, references: Path) -> None:
    expected = result(references / "workers")
    job = attached(sandbox, "workers", ATTACH="1", KILLS="step:18")
    assert result(sandbox.directory / "actual") == expected, job.shown
    # Each rank has 22 samples in an epoch. At most two steps and one round of its two workers
    # remain.
    assert len((sandbox.directory / "actual" / "loaded-0-1").read_text().split()) <= 8


def test_resize_that_keeps_the_global_batch_continues_at_the_right_sample(
    sandbox: Sandbox, references: Path
) -> None:
    stop_in_step(sandbox, "", 9)
    rejected = attached(sandbox, "changed", ranks=2, code=1)
    assert "would change its global batch of 12 samples" in rejected.shown
    attached(sandbox, "", ranks=2)
    actual, expected = (
        samples_by_step(sandbox.directory / "actual"),
        samples_by_step(references / "save"),
    )
    assert actual.keys() == expected.keys()
    # Accelerate pads the last step of an epoch to a multiple of the world size.
    assert all(actual[step] == expected[step] for step in expected if int(step) % 6), (
        actual,
        expected,
    )


def test_run_that_began_at_the_trainers_own_checkpoint_resumes(
    sandbox: Sandbox, references: Path
) -> None:
    checkpoint, expected = (
        str(references / "save/output/checkpoint-8"),
        result(references / "continued"),
    )
    job = attached(sandbox, "", CHECKPOINT=checkpoint, KILLS="step:12 step:16")
    assert result(sandbox.directory / "actual") == expected, job.shown
    assert first_steps(sandbox) == [8, 11, 14]


def test_finished_run_is_extended_but_not_rolled_back(sandbox: Sandbox, references: Path) -> None:
    """The run first ends with an epoch, and then in the middle of one."""

    def train(steps: int, *flags: str, code: int = 0, **variables: str) -> str:
        variables |= {"FEATURES": "save constant", "ATTACH": "3", "STEPS": str(steps), **PRELOADED}
        return run(
            sandbox,
            reknit_run(3, "--job=trainer", *flags),
            SCRIPT,
            "actual",
            code=code,
            **variables,
        ).shown

    train(6)
    assert "extending the finished run from 6 to 8 steps" in train(8, "--resume=latest")
    assert "is neither" in train(
        18, "--resume=latest", code=1, CHECKPOINT="actual/output/checkpoint-4"
    )
    shown = train(18, "--resume=latest", KILLS="step:12")
    assert "resume differs" not in shown, shown
    actual, expected = (
        samples_by_step(sandbox.directory / "actual"),
        samples_by_step(references / "save"),
    )
    assert {step: set(one) for step, one in actual.items()} == {
        step: set(one) for step, one in expected.items()
    }
