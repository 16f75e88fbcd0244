"""A LightningCLI script keeps its `ckpt_path`, log directory and CSV log across restarts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import (
    Reference,
    preloading,
    require,
    run_references,
    run_source,
    script_source,
)

SOURCE = script_source("lightning_cli")  # An epoch has eight steps.
FIRST_EPOCH = "fixed/checkpoints/epoch=0-step=8.ckpt"


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require("jsonargparse")
    checkpoint = f"--ckpt_path=complete/{FIRST_EPOCH}"
    jobs = {
        "complete": Reference(SOURCE, ranks=2, args=["fit"]),
        "continued": Reference(
            SOURCE, ranks=2, variables={"WORKERS": "1"}, args=["fit", checkpoint]
        ),
    }
    return run_references(tmp_path_factory.mktemp("torchrun"), "lightning.pytorch.cli", jobs)


def result(out: Path) -> Any:
    return json.loads((out / "result.json").read_text())


def fit(
    sandbox: Sandbox, *args: str, flags: tuple[str, ...] = (), code: int = 0, **variables: str
) -> str:
    variables |= preloading("lightning.pytorch.cli")
    job = run_source(
        sandbox,
        reknit_run(2, "--job=cli", *flags),
        SOURCE,
        "actual",
        "fit",
        *args,
        code=code,
        **variables,
    )
    assert "reknit: warning" not in job.shown, job.shown
    return job.shown


def test_run_with_the_last_checkpoint_is_resumed_and_extended(
    sandbox: Sandbox, references: Path
) -> None:
    shown = fit(sandbox, "--ckpt_path=last", "--trainer.max_epochs=2", KILL_AT="9,14")
    assert "continues from reknit's state" in shown, shown
    assert shown.count("pass save_config_kwargs") == 1, shown
    older = f"--ckpt_path=actual/{FIRST_EPOCH}"
    assert "is neither" in fit(sandbox, older, flags=("--resume=latest",), code=1)
    fit(sandbox, "--ckpt_path=last", flags=("--resume=latest",))
    assert result(sandbox.directory / "actual") == result(references / "complete")


def test_run_that_began_at_a_checkpoint_of_lightning_resumes(
    sandbox: Sandbox, references: Path
) -> None:
    """With workers, Lightning starts the sampler before it sets the restored epoch."""
    fit(sandbox, f"--ckpt_path={references}/complete/{FIRST_EPOCH}", KILL_AT="13,22", WORKERS="1")
    assert result(sandbox.directory / "actual") == result(references / "continued")
