"""Scripts for Horovod run with `reknit.horovod`."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
import torch

from harness.checkpoints import saved_checkpoints
from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Sandbox
from support.launcher_comparison import (
    Outcome,
    forking_torchrun,
    result_line,
    run,
    run_in_sequence,
    run_with_kill,
)


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    scripts = {
        "horovod_plain": {"DDP": "1"},
        "horovod_elastic": {},
        "horovod_mnist_elastic": {"EXACT": "1"},
    }
    return run_in_sequence(tmp_path_factory.mktemp("torchrun"), forking_torchrun(2), scripts)


@pytest.fixture(scope="module")
def under_reknit(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    scripts = {"horovod_mnist_plain": {}, "horovod_plain": {}, "horovod_collectives": {}}
    return run_in_sequence(
        tmp_path_factory.mktemp("reknit"), reknit_run(2, "--max-restarts=0"), scripts
    )


def assert_trained(directory: Path, output: str) -> None:
    """Require that both ranks have the same weights, and that they classify far better than the 10
    % of a guess.
    """
    first, second = (torch.load(directory / f"weights-{rank}.pt") for rank in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert float(re.findall(r"RESULT accuracy=(\S+)", output)[-1]) > 0.5, output


def test_plain_mnist_example_trains(under_reknit: dict[str, Outcome]) -> None:
    outcome = under_reknit["horovod_mnist_plain"]
    assert_trained(outcome.out, (outcome.directory / "stdout-0").read_text())


def test_plain_script_matches_ddp(
    under_reknit: dict[str, Outcome], under_torchrun: dict[str, Outcome]
) -> None:
    for name in ("weights-0.pt", "weights-1.pt"):
        actual, expected = (
            torch.load(job["horovod_plain"].out / name) for job in (under_reknit, under_torchrun)
        )
        torch.testing.assert_close(actual, expected, rtol=0, atol=1e-6)


def test_collectives_return_documented_results(under_reknit: dict[str, Outcome]) -> None:
    """The assertions are in the script."""
    assert under_reknit["horovod_collectives"].result == "RESULT passed"


def test_elastic_mnist_example_trains_and_is_reported_as_differing_when_rank_is_killed(
    sandbox: Sandbox,
) -> None:
    """The example resumes an epoch at its first batch, so the warning is correct."""
    launcher = reknit_run(2, "--on-resume-mismatch=alert")
    shown = run(
        sandbox, launcher, "horovod_mnist_elastic", "actual", KILL_AT="18", **WITH_TORCH
    ).shown
    assert_trained(sandbox.directory / "actual", shown)
    assert "differs" in shown, shown


def test_elastic_mnist_example_resumes_exactly_with_documented_changes(
    sandbox: Sandbox, under_torchrun: dict[str, Outcome]
) -> None:
    script = "horovod_mnist_elastic"
    shown = run_with_kill(sandbox, script, under_torchrun[script], kill_at=18, EXACT="1").shown
    assert "verified" in shown, shown


def test_elastic_script_matches_torchrun_when_rank_is_killed(
    sandbox: Sandbox, under_torchrun: dict[str, Outcome]
) -> None:
    """The kill is in the second call of the elastic function, so the restarted ranks must skip the
    first call.
    """
    shown = run_with_kill(
        sandbox, "horovod_elastic", under_torchrun["horovod_elastic"], kill_at=10
    ).shown
    assert shown.count("epoch=0 batch=0") == 2, shown
    # If rank 0 is stopped before it records step 10, the job resumes one commit earlier to have a
    # step to verify.
    assert (shown.count("epoch=1 batch=3"), shown.count("epoch=1 batch=2")) in {(2, 0), (0, 2)}, (
        shown
    )
    assert "RESET" not in shown


def test_elastic_script_calls_reset_callbacks_when_world_size_changes(sandbox: Sandbox) -> None:
    """Two ranks fail, and one rank resumes from their checkpoint.

    It needs two steps for each of their steps.
    """
    flags = [
        "--job",
        "digits",
        "--checkpoint-dir",
        "checkpoints",
        "--checkpoint-every-steps=1",
        "--max-restarts=0",
    ]
    run(
        sandbox,
        reknit_run(2, *flags),
        "horovod_elastic",
        "actual",
        code=1,
        KILL_AT="10",
        **WITH_TORCH,
    )
    step = max(one.step for one in saved_checkpoints(sandbox.directory / "checkpoints", "digits"))
    resumed = run(sandbox, reknit_run(1, *flags), "horovod_elastic", "actual", **WITH_TORCH)
    # The script trains twice, and the state of each training was saved by two ranks.
    assert resumed.shown.count("RESET size=1") == 2, resumed.shown
    assert "samples may be repeated" not in resumed.shown
    assert result_line(resumed.out).startswith(f"RESULT steps={36 - step} lr=0.02 "), resumed.shown


def test_elastic_script_runs_without_launcher(sandbox: Sandbox) -> None:
    assert "RESULT steps=36 " in run(sandbox, [sys.executable], "horovod_elastic", "actual").shown
