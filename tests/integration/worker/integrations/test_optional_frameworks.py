"""The use of the private APIs of DeepSpeed and TRL, which `make test-frameworks` installs."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from harness.job import torchrun
from harness.sandbox import Sandbox
from reknit._utils.errors import UsageError
from support.framework_jobs import (
    require,
    run_source,
    script_source,
)
from support.launcher_comparison import SCRIPTS

pytestmark = pytest.mark.slow


def test_state_rejects_what_it_cannot_save(sandbox: Sandbox) -> None:
    require("deepspeed")
    run_source(sandbox, torchrun(1), script_source("deepspeed_mistakes"), "mistakes")


def test_probe_finds_the_generation_buffers_and_rejects_renamed_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require("trl")
    from reknit.worker.integrations.transformers import _compat
    from reknit.worker.integrations.transformers.restart import resizing

    monkeypatch.syspath_prepend(SCRIPTS)
    monkeypatch.setenv("OUT", str(tmp_path))
    monkeypatch.setenv("RANK", "0")
    script = tmp_path / "create_trainer.py"
    source = script_source("trl_trainers")
    script.write_text(source.partition("trainer.train()")[0].replace('ddp_backend="gloo", ', ""))
    for method in ("GRPO", "RLOO"):
        monkeypatch.setattr("sys.argv", [str(script), method])
        trainer = runpy.run_path(str(script))["trainer"]
        _compat.probe(trainer)
        constraints = resizing.size_constraints(trainer, [], 4, 4, resizable=True)
        assert "generated completions" in constraints.fixed_size_reason
        del trainer._buffered_inputs
        with pytest.raises(UsageError, match="_buffered_"):
            _compat.probe(trainer)
