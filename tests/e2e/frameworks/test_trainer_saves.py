"""A restart does not harm the checkpoints that a Trainer has saved itself."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from harness.checkpoints import saved_checkpoints
from harness.job import reknit_run
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.framework_jobs import Reference, preloading, run_references, script_source
from support.launcher_comparison import start

SCRIPT = "trainer_saves"
MODULES = {"transformers": "transformers.trainer", "lightning": "lightning"}
NOTICE = "before the Trainer's checkpoint"
LATEST = {"transformers": ["checkpoint-10"], "lightning": ["last.ckpt", "linked/last.ckpt"]}


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    jobs = {name: Reference(script_source(SCRIPT), 2, {"FRAMEWORK": name}) for name in MODULES}
    return run_references(tmp_path_factory.mktemp("torchrun"), ",".join(MODULES.values()), jobs)


def launch(sandbox: Sandbox, framework: str, faults: str, *flags: str) -> Command:
    launcher = reknit_run(2, "--job=saves", "--checkpoint-dir=saved", "--keep=10", *flags)
    preload = preloading(MODULES[framework])
    return start(sandbox, launcher, SCRIPT, "out", FRAMEWORK=framework, FAULTS=faults, **preload)


def read(path: Path) -> Any:
    return json.loads(path.read_text())


def keeps_step_10(attempt: Path, framework: str, references: Path) -> bool:
    expected = read(references / framework / "attempt-0")["10"]
    return all(
        files.get(name) == expected[name]
        for files in read(attempt).values()
        for name in LATEST[framework]
    )


@pytest.mark.parametrize("framework", MODULES)
def test_repeated_steps_keep_later_checkpoints_after_the_loss_of_all_state(
    sandbox: Sandbox, references: Path, framework: str
) -> None:
    out = sandbox.directory / "out"
    faults = "kill-4 wait-11 kill-6"
    lost = launch(sandbox, framework, faults)
    until(lambda: (out / "waiting").exists() or lost.process.poll() is not None, "step 11", TIMEOUT)
    sandbox.clean()
    lost.wait(TIMEOUT)
    assert "resuming after step 4 from memory" in lost.shown, lost.shown
    assert NOTICE not in lost.shown

    shutil.rmtree(sandbox.home)
    shutil.rmtree(sandbox.directory / "saved")
    job = launch(sandbox, framework, faults)
    assert job.wait(TIMEOUT) == 0, job.shown
    for attempt, step in ((2, 0), (3, 6)):
        assert f"training starts at step {step}, {NOTICE}" in job.shown, job.shown
        assert keeps_step_10(out / f"attempt-{attempt}", framework, references)
    assert "checkpoint-2" not in read(out / "attempt-3")["6"]
    result = read(out / "result")
    if framework == "lightning":  # A new run does not reuse the names of another run's files.
        assert (result["last.ckpt"], result["last-v1.ckpt"]) == (10, 12)
    else:
        assert result == read(references / framework / "result")


@pytest.mark.parametrize("fault", ["none", "stop-7"])
def test_lightning_keeps_later_checkpoints_after_a_resume_from_storage(
    sandbox: Sandbox, references: Path, fault: str
) -> None:
    out = sandbox.directory / "out"
    lost = launch(sandbox, "lightning", "wait-11", "--checkpoint-every-steps=3")
    until(lambda: (out / "waiting").exists() or lost.process.poll() is not None, "step 11", TIMEOUT)
    sandbox.clean()
    lost.wait(TIMEOUT)
    shutil.rmtree(sandbox.home)
    saved = saved_checkpoints(sandbox.directory / "saved", "saves")
    assert any(checkpoint.step % 3 for checkpoint in saved)  # Lightning's saves have caused these.
    for checkpoint in saved:
        if checkpoint.step > 6:
            shutil.rmtree(checkpoint.path)

    job = launch(sandbox, "lightning", f"wait-11 {fault}")
    assert job.wait(TIMEOUT) == 0, job.shown
    assert NOTICE in job.shown, job.shown
    assert keeps_step_10(out / "attempt-1", "lightning", references)
    result = read(out / "result")
    if fault == "none":
        assert result == read(references / "lightning" / "result")
    else:
        for name in LATEST["lightning"]:
            assert (result[name], result[f"{name}.step-10"]) == (8, 10)


@pytest.mark.parametrize("framework", MODULES)
def test_rollback_abandons_later_checkpoints(
    sandbox: Sandbox, references: Path, framework: str
) -> None:
    out = sandbox.directory / "out"
    failed = launch(sandbox, framework, "kill-11", "--checkpoint-every-steps=3", "--max-restarts=0")
    assert failed.wait(TIMEOUT) == 1, failed.shown
    job = launch(sandbox, framework, "", "--rollback-to=3")
    assert job.wait(TIMEOUT) == 0, job.shown
    assert NOTICE not in job.shown
    assert not keeps_step_10(out / "attempt-1", framework, references)
    assert read(out / "result") == read(references / framework / "result")
