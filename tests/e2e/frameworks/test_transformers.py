"""A transformers Trainer with `attach` gives torchrun's results for the script without it."""

from __future__ import annotations

import collections
import json
import os
import shutil
import signal
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

from harness.clusters import free_ports
from harness.job import reknit_run
from harness.sandbox import REKNIT, Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.framework_jobs import Reference, preloading, run_references, script_source
from support.launcher_comparison import start
from support.restart_jobs import wait_for_worker_process

SCRIPT = "trainer_features"  # An epoch has six steps of twelve samples.
MODULES = (
    "datasets,peft,transformers.trainer,"
    "transformers.models.bert.modeling_bert,transformers.models.gpt2.modeling_gpt2"
)
PRELOADED = preloading(MODULES)
CHECKPOINT = "save/output/checkpoint-8"
KILLED = [
    # The kills hit a save, the step after an epoch, and the time after an early stop has loaded the
    # best model.
    ("eval mlm grouped", "save:6 step:7 end:15", [3, 6, 12]),
    # The Trainer's latest checkpoint is incomplete, and then the reason for a snapshot.
    ("save latest held mlm workers persistent unseedable", "save:8 step:11", [6, 10]),
    ("fsdp lora", "step:4 epoch:12 end:18", [3, 9, 18]),
    ("stream mlm", "step:10 step:13", [9, 12]),
    ("stream mlm stateful", "step:10 step:13", [9, 12]),
    ("stream stateful shuffled", "step:4 step:10", [3, 9]),
    ("mlm workers seeded", "step:4 step:10", [3, 9]),
    ("eval mlm workers persistent", "step:5 step:8", [3, 6]),
]


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run the script without `attach` under torchrun.

    Each result is in a directory that is named for its features.
    """
    source = script_source(SCRIPT)
    jobs = {
        features: Reference(source, variables={"FEATURES": features})
        for features in ("save", *(row[0] for row in KILLED))
    }
    jobs["continued"] = Reference(
        source, variables={"FEATURES": "workers", "CHECKPOINT": CHECKPOINT}
    )
    jobs["two ranks"] = Reference(source, ranks=2, variables={"FEATURES": ""})
    return run_references(tmp_path_factory.mktemp("torchrun"), MODULES, jobs)


def result(out: Path) -> dict[str, Any]:
    return json.loads((out / "result.json").read_text())


def launch(
    sandbox: Sandbox, features: str, *flags: str, ranks: int = 3, **variables: str
) -> Command:
    launcher = reknit_run(ranks, "--job=trainer", "--node=a", f"--grace={TIMEOUT}", *flags)
    variables |= {"FEATURES": features, "ATTACH": "3", **PRELOADED}
    return start(sandbox, launcher, SCRIPT, "actual", **variables)


def attached(
    sandbox: Sandbox, features: str, *flags: str, code: int = 0, **options: Any
) -> Command:
    job = launch(sandbox, features, *flags, **options)
    assert job.wait() == code, job.shown
    return job


def first_steps(sandbox: Sandbox) -> list[int]:
    return list(map(int, (sandbox.directory / "actual" / "started").read_text().split()))


def samples_by_step(out: Path) -> dict[int, list[str]]:
    found = collections.defaultdict(list)
    for path in out.glob("trained-*"):
        for step, sample in map(str.split, path.read_text().splitlines()):
            found[int(step)].append(sample)
    return {step: sorted(samples) for step, samples in found.items()}


def stop_in_step(sandbox: Sandbox, job: Command, step: int) -> None:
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
    if "stateful" in features and Version(metadata.version("accelerate")) < Version("1.13"):
        job = launch(sandbox, features)
        assert job.wait() != 0, job.shown
        assert "a resume would repeat batches" in job.shown
        assert not samples_by_step(sandbox.directory / "actual")
        return

    expected = result(references / features)
    job = attached(sandbox, features, KILLS=kills)
    assert result(sandbox.directory / "actual") == expected, job.shown
    assert first_steps(sandbox) == [0, *resumed]
    # The random collator of a stream that is read again could prevent an exact resume.
    assert ("reknit: warning" in job.shown) == (features == "stream mlm"), job.shown
    is_replayed = features == "stream mlm" or "shuffled" in features or "seeded" in features
    assert ("loading and discarding" in job.shown) == is_replayed
    assert "resume differs" not in job.shown


def test_replacement_node_resumes_without_a_shared_disk(sandbox: Sandbox, references: Path) -> None:
    """Each node has its own working directory, and with it its own `output_dir` and checkpoint
    directory.
    """
    expected = result(references / "two ranks")
    machines = {name: Sandbox(sandbox.directory / name) for name in "abc"}
    endpoint = f"--rdzv-endpoint=127.0.0.1:{free_ports(1)[0]}"

    def node(name: str, **variables: str) -> Command:
        machines[name].directory.mkdir()
        launcher = [*REKNIT, "run", "--nnodes=2", "--rdzv-backend=c10d", endpoint, "--job=trainer"]
        variables |= {
            "REKNIT_SECRET": "5f0c7d1e9a3b48c6",
            "FEATURES": "",
            "ATTACH": "3",
            **PRELOADED,
        }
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


def test_run_from_the_trainers_checkpoint_resumes_without_loading_consumed_samples(
    sandbox: Sandbox, references: Path
) -> None:
    checkpoint = str(references / CHECKPOINT)
    job = attached(sandbox, "workers", CHECKPOINT=checkpoint, KILLS="step:12 step:18")
    assert result(sandbox.directory / "actual") == result(references / "continued"), job.shown
    assert first_steps(sandbox) == [8, 11, 17]
    # Each rank has 22 samples in an epoch. At most two steps and one round of its two workers
    # remain.
    assert len((sandbox.directory / "actual" / "loaded-0-2").read_text().split()) <= 8


def test_finished_run_is_extended_and_resized_but_not_rolled_back(
    sandbox: Sandbox, references: Path
) -> None:
    """The run first ends with an epoch, and then in the middle of one."""
    features = "save constant"
    resume = "--resume=latest"
    attached(sandbox, features, STEPS="6")
    extended = attached(sandbox, features, resume, STEPS="8")
    assert "extending the finished run from 6 to 8 steps" in extended.shown
    rejected = attached(sandbox, features, resume, code=1, CHECKPOINT="actual/output/checkpoint-4")
    assert "is neither" in rejected.shown

    stopped = launch(sandbox, features, resume, KILLS="step:12", STOP="15")
    stop_in_step(sandbox, stopped, 15)
    assert "resume differs" not in stopped.shown, stopped.shown
    attached(sandbox, features, ranks=2)

    actual = samples_by_step(sandbox.directory / "actual")
    expected = samples_by_step(references / "save")
    assert actual.keys() == expected.keys()
    for step in range(1, 13):  # The kill repeats some of these steps.
        assert set(actual[step]) == set(expected[step]), step
    for step in range(13, 18):  # Accelerate pads step 18 to a multiple of the new world size.
        repeated = [sorted(2 * expected[step])] if step == 16 else []  # It follows the stop.
        assert actual[step] in (expected[step], *repeated), step
