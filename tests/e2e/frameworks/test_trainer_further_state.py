"""`--attach` saves what a tool adds to `trainer.state` or an optimizer, or says that it cannot."""

from __future__ import annotations

import re

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import Reference, preloading, run_references, run_source, script_source

SOURCE = script_source("trainer_further_state")
MODULE = "transformers.trainer"


def test_counters_and_quantized_optimizer_resume_from_memory_and_from_a_checkpoint(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory
) -> None:
    launcher = reknit_run(2, "--attach", "--job=tool", "--snapshot-every=3", "--max-restarts=1")
    variables = preloading(MODULE) | {"KILL_AT": "8 11"}
    failed = run_source(sandbox, launcher, SOURCE, "out", code=1, **variables).shown
    assert re.findall(r"resuming after step (\d+) from memory", failed) == ["6"], failed
    resumed = run_source(sandbox, launcher, SOURCE, "out", **variables).shown
    assert re.findall(r"resuming after step (\d+) from checkpoint", resumed) == ["9"], resumed
    assert re.findall(r"trainer\.state\.(\w+) is not saved", resumed) == ["owner", "mask"]

    jobs = {"out": Reference(SOURCE, ranks=2)}
    reference = run_references(tmp_path_factory.mktemp("torchrun"), MODULE, jobs)
    for file in ("out/result-0", "out/result-1"):
        assert (sandbox.directory / file).read_text() == (reference / file).read_text()


def test_unserializable_optimizer_fails_with_advice_that_needs_no_edit(sandbox: Sandbox) -> None:
    launcher = reknit_run(1, "--attach")
    shown = run_source(sandbox, launcher, SOURCE, "out", code=1, PROJECTOR="1").shown
    assert "optimizer.state.0.projector" in shown
    assert "choose another optimizer" in shown
    assert "--max-restarts N instead of --attach" in shown
