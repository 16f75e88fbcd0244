"""TRL's trainers give the results of the script without `attach` under torchrun."""

from __future__ import annotations

import json
from pathlib import Path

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
from support.launcher_comparison import run

METHODS = ("GRPO", "RLOO", "DPO")
SFT = {"FEATURES": "sft quantized lora"}


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require("trl")
    require("bitsandbytes")
    source = script_source("trl_trainers")
    jobs = {method: Reference(source, ranks=2, args=[method]) for method in METHODS}
    jobs["SFT"] = Reference(script_source("trainer_features"), variables=SFT)
    modules = ",".join(map(module_of, jobs))
    return run_references(tmp_path_factory.mktemp("torchrun"), modules, jobs)


def module_of(method: str) -> str:
    return f"trl.trainer.{method.lower()}_trainer"


def test_killed_sft_trainer_has_the_same_weights_and_metrics(
    sandbox: Sandbox, references: Path
) -> None:
    variables = preloading(module_of("SFT")) | SFT | {"ATTACH": "3", "KILLS": "step:11"}
    job = run(sandbox, reknit_run(3), "trainer_features", "actual", **variables)
    actual = json.loads((sandbox.directory / "actual/result.json").read_text())
    expected = json.loads((references / "SFT/result.json").read_text())
    assert "num_tokens" in expected["logs"][0]
    assert actual == expected, job.shown
    assert "resuming after step 9 from memory" in job.shown


@pytest.mark.parametrize("method", METHODS)
def test_reference_model_and_buffered_generations_are_restored(
    sandbox: Sandbox, references: Path, method: str
) -> None:
    """Completions are used for four steps.

    The resumes are from memory, and from a checkpoint in the second epoch.
    """
    source = script_source("trl_trainers")
    launcher = reknit_run(2, "--job=trl", "--max-restarts=1")
    variables = preloading(module_of(method)) | {"KILL_AT": "8,17"}
    for code, origin in ((1, "step 6 from memory"), (0, "step 15 from checkpoint")):
        job = run_source(sandbox, launcher, source, "actual", method, code=code, **variables)
        assert origin in job.shown, job.shown
        assert "may not resume exactly" not in job.shown, job.shown
        assert "resume differs" not in job.shown, job.shown
    actual = (sandbox.directory / "actual/result-0").read_text()
    assert actual == (references / method / "result-0").read_text()
