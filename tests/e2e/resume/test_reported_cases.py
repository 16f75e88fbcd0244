"""Scripts from bug reports. The reference is the same script under torchrun, without failures."""

from __future__ import annotations

import os
import signal

import pytest

from harness.job import reknit_run, torchrun
from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT
from support.launcher_comparison import Outcome, result_line, run, run_in_sequence, start


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    scripts = {
        "flattened_optimizer": {},
        "fsdp_validation": {},
        "late_average": {"EARLY": "1"},
        "next_batch": {},
    }
    return run_in_sequence(tmp_path_factory.mktemp("torchrun"), torchrun(2), scripts)


def run_with_kill(sandbox: Sandbox, script: str, **variables: str) -> Command:
    """Kill rank 1 near step 45. The script prints its steps and writes its process ID."""
    job = start(sandbox, reknit_run(2), script, "out", NAP="0.05", **WITH_TORCH, **variables)
    job.until("STEP 45")
    os.kill(int((sandbox.directory / "out" / "pid.1").read_text()), signal.SIGKILL)
    assert job.wait(TIMEOUT) == 0, job.shown
    assert "from memory" in job.shown
    return job


@pytest.mark.parametrize("first", ["model", "optimizer"])
def test_flattened_optimizer_resumes_in_any_order(
    sandbox: Sandbox, under_torchrun: dict, first: str
) -> None:
    job = run(
        sandbox, reknit_run(2), "flattened_optimizer", "out", KILL="1", FIRST=first, **WITH_TORCH
    )
    assert result_line(job.out) == under_torchrun["flattened_optimizer"].result
    assert "resume verified" in job.shown
    assert "warning" not in job.shown


def test_fsdp_resumes_when_snapshots_follow_a_validation(
    sandbox: Sandbox, under_torchrun: dict
) -> None:
    job = run_with_kill(sandbox, "fsdp_validation")
    assert result_line(job.out) == under_torchrun["fsdp_validation"].result
    assert "differs" not in job.shown


def test_object_that_is_created_in_the_loop_is_rejected_without_a_restart(sandbox: Sandbox) -> None:
    job = run(sandbox, reknit_run(2), "late_average", "out", code=1, **WITH_TORCH)
    assert "State(ema=AveragedModel(...))" in job.shown
    assert job.shown.count("STEP 15") == 1


def test_object_that_is_created_early_resumes(sandbox: Sandbox, under_torchrun: dict) -> None:
    assert (
        result_line(run_with_kill(sandbox, "late_average", EARLY="1").out)
        == under_torchrun["late_average"].result
    )


def test_resume_test_finds_data_that_starts_again(sandbox: Sandbox) -> None:
    job = run(sandbox, reknit_run(2, "--test-resume"), "next_batch", "out", code=1, **WITH_TORCH)
    assert "resume differs" in job.shown
    assert "data position" in job.shown


def test_resume_test_passes_when_the_stream_is_wrapped(
    sandbox: Sandbox, under_torchrun: dict
) -> None:
    job = run(
        sandbox, reknit_run(2, "--test-resume"), "next_batch", "out", HOW="wrap", **WITH_TORCH
    )
    assert result_line(job.out) == under_torchrun["next_batch"].result
    assert "resume verified" in job.shown


def test_scaled_learning_rate_survives_the_scheduler(sandbox: Sandbox) -> None:
    job = start(
        sandbox,
        reknit_run(2, "--job=scaled"),
        "scaled_learning_rate",
        "out",
        NAP="0.2",
        **WITH_TORCH,
    )
    job.until("STEP 3")
    sandbox.call("scale", "3", "--job=scaled")
    assert job.wait(TIMEOUT) == 0, job.shown
    assert "world=3 resizes=1 wrong_rates=0 missed=0" in result_line(job.out)
