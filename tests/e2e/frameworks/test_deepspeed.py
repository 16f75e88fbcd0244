"""`State` resumes DeepSpeed engines with the result that the script gives without reknit."""

from __future__ import annotations

import pytest

from harness.job import reknit_run, torchrun
from harness.sandbox import Sandbox
from support.framework_jobs import (
    RANKS,
    preloading,
    require,
    results,
    run_source,
    run_with_failures,
    without_reknit,
)
from support.launcher_comparison import SCRIPTS


def test_engines_resume_bitwise_identically_and_reject_a_resize(sandbox: Sandbox) -> None:
    """Snapshots are due after every third micro-batch, so some must wait for the end of an
    accumulation.
    """
    require("deepspeed")
    source = (SCRIPTS / "deepspeed_engines.py").read_text()
    run_source(sandbox, torchrun(RANKS), without_reknit(source), "expected")
    expected = results(sandbox.directory / "expected")
    for stage in (1, 2, 3):
        assert 0 < expected[0][f"stage{stage}_fp16"]["skipped_steps"] < 12

    actual = run_with_failures(
        sandbox,
        source,
        kills="7,13,22,27",
        rejection="cannot run at world size 2",
        **preloading("deepspeed"),
    )

    assert actual == expected


@pytest.mark.parametrize(
    ("framework", "module"), [("accelerate", "accelerate"), ("trainer", "transformers.trainer")]
)
def test_engine_of_a_framework_resumes_bitwise_identically(
    sandbox: Sandbox, framework: str, module: str
) -> None:
    """Accelerate sets the accumulation boundary itself, and calls `engine.step()` only there."""
    require("deepspeed")
    source = (SCRIPTS / f"deepspeed_{framework}.py").read_text()
    run_source(sandbox, torchrun(RANKS), without_reknit(source), "expected")

    job = run_source(
        sandbox,
        reknit_run(RANKS),
        source,
        "actual",
        KILL_AT="8,14,22",
        **preloading(f"deepspeed,{module}"),
    )

    assert job.shown.count("from memory, repeating") == 3, job.shown
    assert results(sandbox.directory / "actual") == results(sandbox.directory / "expected"), (
        job.shown
    )


def test_state_rejects_what_it_cannot_save(sandbox: Sandbox) -> None:
    require("deepspeed")
    run_source(sandbox, torchrun(1), (SCRIPTS / "deepspeed_mistakes.py").read_text(), "mistakes")
