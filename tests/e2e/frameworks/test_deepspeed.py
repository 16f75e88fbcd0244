"""`State` resumes DeepSpeed engines with the result that the script gives without reknit."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import (
    RANKS,
    Reference,
    preloading,
    require,
    results,
    run_references,
    run_source,
    run_with_failures,
    script_source,
)


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require("deepspeed")
    names = ("engines", "accelerate", "trainer")
    jobs = {name: Reference(script_source(f"deepspeed_{name}")) for name in names}
    return run_references(
        tmp_path_factory.mktemp("torchrun"), "deepspeed,transformers.trainer", jobs
    )


def test_engines_resume_bitwise_identically_and_reject_a_resize(
    sandbox: Sandbox, references: Path
) -> None:
    """Snapshots are due after every third micro-batch, so some must wait for the end of an
    accumulation.
    """
    source = script_source("deepspeed_engines")
    expected = results(references / "engines")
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
    sandbox: Sandbox, references: Path, framework: str, module: str
) -> None:
    """Accelerate sets the accumulation boundary itself, and calls `engine.step()` only there."""
    source = script_source(f"deepspeed_{framework}")

    job = run_source(
        sandbox,
        reknit_run(RANKS),
        source,
        "actual",
        KILL_AT="8,14,22",
        **preloading(f"deepspeed,{module}"),
    )

    assert job.shown.count("from memory, repeating") == 3, job.shown
    assert results(sandbox.directory / "actual") == results(references / framework), job.shown
