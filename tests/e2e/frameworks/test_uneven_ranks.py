"""A Trainer whose state cannot be restored on a rank other than rank 0."""

from __future__ import annotations

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import preloading, require
from support.launcher_comparison import run


def test_all_ranks_generate_again_and_a_different_teacher_is_reported(sandbox: Sandbox) -> None:
    require("transformers")
    launcher = reknit_run(2, "--max-restarts=1", "--on-resume-mismatch=alert")
    job = run(
        sandbox,
        launcher,
        "trainer_uneven_ranks",
        "",
        code=0,
        KILL_AT="4",
        **preloading("transformers.trainer"),
    )
    assert "all ranks generate the buffered completions again" in job.shown, job.shown
    assert "resume differs: on rank 1, trainer.teacher has other initial weights" in job.shown, (
        job.shown
    )
