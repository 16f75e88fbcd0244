"""Resized jobs with a constant global batch.

The reference is the script without reknit, under torchrun.
"""

from __future__ import annotations

import pytest
import torch

from harness.job import reknit_run, torchrun
from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT
from support.launcher_comparison import run, start

SCRIPT = "constant_batch"


def train(
    sandbox: Sandbox, forms: str, ranks: int, stop: int | None = None, **variables: str
) -> Command:
    launcher = reknit_run(ranks, "--job=batch", "--max-restarts=0")
    job = start(
        sandbox, launcher, SCRIPT, "actual", FORMS=forms, STOP=str(stop), **variables, **WITH_TORCH
    )
    job.wait(TIMEOUT)
    assert stop is None or "before stopping" in job.shown, job.shown
    return job


def assert_matches_torchrun(sandbox: Sandbox, forms: str) -> None:
    run(sandbox, torchrun(1), SCRIPT, "expected", FORMS=forms, REFERENCE="1")
    actual, expected = (
        torch.load(sandbox.directory / f"{name}.pt") for name in ("actual", "expected")
    )
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-9)


@pytest.mark.parametrize(
    ("forms", "attempts"),
    [
        pytest.param("inner,outer", [(2, 6), (3, 9), (1, 11), (2, None)], id="enumerate"),
        pytest.param("ddp,fsdp", [(1, 1), (2, 3), (3, 17), (2, None)], id="whole-steps"),
        pytest.param("accelerate,accelerate-inner", [(2, 7), (1, 17), (2, None)], id="accelerate"),
        pytest.param("fabric", [(2, 7), (1, None)], id="fabric"),
    ],
)
def test_resizes_give_weights_of_fixed_size(
    sandbox: Sandbox, forms: str, attempts: list[tuple[int, int]]
) -> None:
    for number, (ranks, stop) in enumerate(attempts):
        job = train(sandbox, forms, ranks, stop)
        assert not number or "the world size changed" in job.shown, job.shown
        assert "reknit: warning" not in job.shown, job.shown
        assert "changed the global batch" not in job.shown, job.shown
    assert_matches_torchrun(sandbox, forms)


def test_short_update_of_running_counter_is_discarded(sandbox: Sandbox) -> None:
    train(sandbox, "running", 2, 1)
    refused = train(sandbox, "running", 1)
    assert "only 6 of 12 micro-batches" in refused.shown
    train(sandbox, "running", 1, CONVERT="1")
    assert_matches_torchrun(sandbox, "running")


def test_parameters_that_differ_between_ranks_keep_size(sandbox: Sandbox) -> None:
    train(sandbox, "unsynchronized", 2, 2)
    assert (
        "(usable: 2), because parameters or optimizer states differ"
        in train(sandbox, "unsynchronized", 1).shown
    )
