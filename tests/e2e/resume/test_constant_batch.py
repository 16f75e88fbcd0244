"""Resized jobs with a constant global batch.

The reference is the script without reknit, under torchrun.
"""

from __future__ import annotations

import pytest
import torch

from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT
from support.framework_jobs import preloading
from support.launcher_comparison import forking_torchrun, run, start

SCRIPT = "constant_batch"
FORMS = "inner,outer,ddp,fsdp,accelerate,accelerate-inner,fabric"
RESIZES = {6: 3, 9: 1, 11: 2, 21: 1, 23: 3, 37: 2, 47: 1, 57: 2, 67: 1}
"""The world size that is requested during an optimizer step. Each form has ten step numbers."""

Weights = dict[str, list[torch.Tensor]]


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> Weights:
    with Sandbox(tmp_path_factory.mktemp("torchrun")) as sandbox:
        run(
            sandbox,
            forking_torchrun(1),
            SCRIPT,
            "expected",
            FORMS=f"running,{FORMS}",
            REFERENCE="1",
        )
    return torch.load(sandbox.directory / "expected.pt")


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


def assert_matches(sandbox: Sandbox, expected: Weights, forms: str) -> None:
    actual = torch.load(sandbox.directory / "actual.pt")
    selected = {form: expected[form] for form in forms.split(",")}
    torch.testing.assert_close(actual, selected, rtol=0, atol=1e-9)


def test_resizes_give_weights_of_fixed_size(sandbox: Sandbox, expected: Weights) -> None:
    sandbox.env |= preloading("torch.distributed.fsdp,accelerate,lightning.fabric")
    launcher = reknit_run(2, "--job=batch", "--max-restarts=0", "--grow-after=0", "--no-preload")
    job = start(sandbox, launcher, SCRIPT, "actual", FORMS=FORMS, WAIT=" ".join(map(str, RESIZES)))
    for update, ranks in RESIZES.items():
        job.until(f"waiting in update {update}.")
        sandbox.call("scale", str(ranks), "--job=batch")

    assert job.wait() == 0, job.shown
    assert job.shown.count("after a change of the world size") == len(RESIZES), job.shown
    assert "reknit: warning" not in job.shown, job.shown
    assert "changed the global batch" not in job.shown, job.shown
    assert_matches(sandbox, expected, FORMS)


def test_short_update_of_running_counter_is_discarded(sandbox: Sandbox, expected: Weights) -> None:
    train(sandbox, "running", 2, 1)
    refused = train(sandbox, "running", 1)
    assert "only 6 of 12 micro-batches" in refused.shown
    train(sandbox, "running", 1, CONVERT="1")
    assert_matches(sandbox, expected, "running")


def test_parameters_that_differ_between_ranks_keep_size(sandbox: Sandbox) -> None:
    train(sandbox, "unsynchronized", 2, 2)
    assert (
        "(usable: 2), because parameters or optimizer states differ"
        in train(sandbox, "unsynchronized", 1).shown
    )
