"""A LightningCLI script keeps its `ckpt_path`, its log directory and its CSV log across
restarts.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from harness.job import reknit_run, torchrun
from harness.sandbox import Sandbox
from support.framework_jobs import preloading, require, run_source, without_reknit
from support.launcher_comparison import SCRIPTS

SOURCE = (SCRIPTS / "lightning_cli.py").read_text()  # An epoch has eight steps.


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sandbox]:
    require("jsonargparse")
    sandbox = Sandbox(tmp_path_factory.mktemp("torchrun"))
    try:
        run_source(sandbox, torchrun(2), without_reknit(SOURCE), "expected", "fit")
        yield sandbox
    finally:
        sandbox.clean()


def result(sandbox: Sandbox, out: str) -> Any:
    return json.loads((sandbox.directory / out / "result.json").read_text())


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
    sandbox: Sandbox, reference: Sandbox
) -> None:
    shown = fit(sandbox, "--ckpt_path=last", "--trainer.max_epochs=2", KILL_AT="9,14")
    assert "continues from reknit's state" in shown, shown
    assert shown.count("pass save_config_kwargs") == 1, shown
    older = "--ckpt_path=actual/fixed/checkpoints/epoch=0-step=8.ckpt"
    assert "is neither" in fit(sandbox, older, flags=("--resume=latest",), code=1)
    fit(sandbox, "--ckpt_path=last", flags=("--resume=latest",))
    assert result(sandbox, "actual") == result(reference, "expected")


@pytest.mark.parametrize("workers", ["0", "1"])
def test_run_that_began_at_a_checkpoint_of_lightning_resumes(
    sandbox: Sandbox, reference: Sandbox, workers: str
) -> None:
    """With workers, Lightning starts the sampler before it sets the restored epoch."""
    path = f"--ckpt_path={reference.directory}/expected/fixed/checkpoints/epoch=0-step=8.ckpt"
    run_source(
        sandbox, torchrun(2), without_reknit(SOURCE), "expected", "fit", path, WORKERS=workers
    )
    fit(sandbox, path, KILL_AT="13,22", WORKERS=workers)
    assert result(sandbox, "actual") == result(sandbox, "expected")
