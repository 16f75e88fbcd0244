"""TRL's trainers give the results of the script without `attach` under torchrun."""

from __future__ import annotations

import importlib.util
import json
import runpy
from pathlib import Path

import pytest

from harness.job import reknit_run, torchrun
from harness.sandbox import Sandbox
from reknit._utils.errors import UsageError
from reknit.worker.state.batch_plan import BatchPlan
from support.framework_jobs import preloading, require, run_source, without_reknit
from support.launcher_comparison import SCRIPTS, run


@pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("trl", "bitsandbytes"))),
    reason="run `make test-frameworks` to install TRL",
)
def test_killed_sft_trainer_has_the_same_weights_and_metrics(sandbox: Sandbox) -> None:
    features = {"FEATURES": "sft quantized lora"}
    run(sandbox, torchrun(3), "trainer_features", "expected", **features)
    job = run(
        sandbox,
        reknit_run(3),
        "trainer_features",
        "actual",
        ATTACH="3",
        KILLS="step:11",
        **features,
    )
    actual, expected = (
        json.loads((sandbox.directory / out / "result.json").read_text())
        for out in ("actual", "expected")
    )
    assert "num_tokens" in expected["logs"][0]
    assert actual == expected, job.shown
    assert "resuming after step 9 from memory" in job.shown


@pytest.mark.parametrize("method", ["GRPO", "RLOO", "DPO"])
def test_reference_model_and_buffered_generations_are_restored(
    sandbox: Sandbox, method: str
) -> None:
    """Completions are used for four steps.

    The resumes are from memory, and from a checkpoint in the second epoch.
    """
    require("trl")
    source = (SCRIPTS / "trl_trainers.py").read_text()
    run_source(sandbox, torchrun(2), without_reknit(source), "expected", method)
    launcher = reknit_run(2, "--job=trl", "--max-restarts=1")
    variables = preloading(f"trl.trainer.{method.lower()}_trainer") | {"KILL_AT": "8,17"}
    # The forkserver must not have threads.
    variables["JE_ARROW_MALLOC_CONF"] = "background_thread:false"
    for code, origin in ((1, "step 6 from memory"), (0, "step 15 from checkpoint")):
        job = run_source(sandbox, launcher, source, "actual", method, code=code, **variables)
        assert origin in job.shown, job.shown
        assert "may not resume exactly" not in job.shown, job.shown
        assert "resume differs" not in job.shown, job.shown
    actual, expected = (
        (sandbox.directory / out / "result-0").read_text() for out in ("actual", "expected")
    )
    assert actual == expected


def test_probe_finds_the_generation_buffers_and_rejects_renamed_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require("trl")
    from reknit.worker.integrations.transformers import _compat, resizing

    monkeypatch.syspath_prepend(SCRIPTS)
    monkeypatch.setenv("OUT", str(tmp_path))
    monkeypatch.setenv("RANK", "0")
    script = tmp_path / "create_trainer.py"
    source = (SCRIPTS / "trl_trainers.py").read_text()
    script.write_text(source.partition("trainer.train()")[0].replace('ddp_backend="gloo", ', ""))
    for method in ("GRPO", "RLOO"):
        monkeypatch.setattr("sys.argv", [str(script), method])
        trainer = runpy.run_path(str(script))["trainer"]
        _compat.probe_generation_buffers(trainer)
        assert "generated completions" in resizing.fixed_size_reason(
            trainer, None, BatchPlan(1, 4, 1)
        )
        del trainer._buffered_inputs
        with pytest.raises(UsageError, match="_buffered_"):
            _compat.probe_generation_buffers(trainer)
