"""Whole jobs whose data order is restored, differs, or belongs to a dataset of another length."""

from __future__ import annotations

import re

import pytest

from harness.job import reknit_run, torchrun
from harness.sandbox import WITH_TORCH, Sandbox
from support.launcher_comparison import result_line, run


def test_fabric_loaders_resume_in_later_epochs(sandbox: Sandbox) -> None:
    pytest.importorskip("lightning_fabric")
    expected = run(sandbox, torchrun(2), "data_order", "reference", KIND="fabric")
    preload = f"{WITH_TORCH['REKNIT_PRELOAD_MODULES']},lightning.fabric"
    job = run(
        sandbox,
        reknit_run(2),
        "data_order",
        "out",
        KIND="fabric",
        KILL="26 37",
        REKNIT_PRELOAD_MODULES=preload,
    )
    assert result_line(job.out) == result_line(expected.out)
    assert job.shown.count("from memory") >= 2
    assert "reknit: warning" not in job.shown


def test_different_order_is_reported_after_a_planned_stop(sandbox: Sandbox) -> None:
    launcher = reknit_run(2, "--on-resume-mismatch=stop")
    job = run(
        sandbox,
        launcher,
        "data_order",
        "out",
        code=1,
        KIND="hidden",
        KILL="15",
        SIGNAL="SIGTERM",
        **WITH_TORCH,
    )
    assert "resume differs" in job.shown
    assert "the data order of the DataLoader" in job.shown


@pytest.mark.parametrize(
    ("kind", "ranks", "length", "last_step"),
    [("plain", 2, 35, 28), ("transformers", 1, 20, 30), ("lightning", 1, 20, 21)],
)
def test_changed_dataset_stops_the_job_until_it_is_allowed(
    sandbox: Sandbox, kind: str, ranks: int, length: int, last_step: int
) -> None:
    """The new epochs of the Trainers end before the saved position."""
    launcher = reknit_run(ranks, "--job=changed")
    variables = {"KIND": kind, **WITH_TORCH}
    run(
        sandbox,
        [*launcher, "--max-restarts=0"],
        "data_order",
        "out",
        code=1,
        FAIL="17",
        **variables,
    )

    variables["LENGTH"] = str(length)
    rejected = run(sandbox, launcher, "data_order", "out", code=1, **variables)
    assert f"the dataset has {length} samples, but it had 40" in rejected.shown
    assert "--allow-dataset-change" in rejected.shown
    assert rejected.shown.count("resuming after step") == 1

    flags = ["--allow-dataset-change", "--on-resume-mismatch=stop"]
    job = run(sandbox, [*launcher, *flags], "data_order", "out", **variables)
    assert [int(step) for step in re.findall(r"STEP (\d+)", job.shown)] == list(
        range(17, last_step + 1)
    ), job.shown
