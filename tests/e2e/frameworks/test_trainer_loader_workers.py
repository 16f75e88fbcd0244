"""The lifetime of the worker processes of a Trainer's loader."""

from __future__ import annotations

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import preloading, require
from support.launcher_comparison import run


def test_workers_exit_when_training_stops_within_an_epoch(sandbox: Sandbox) -> None:
    require("transformers")
    job = run(
        sandbox,
        reknit_run(1),
        "trainer_loader_workers",
        "",
        code=0,
        **preloading("transformers.trainer"),
    )
    assert "RESULT 0" in job.shown, job.shown
