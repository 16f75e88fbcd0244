"""With `--attach`, each rank keeps the attributes that change, or a resume names them."""

from __future__ import annotations

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import Reference, preloading, run_references, run_source, script_source

SOURCE = script_source("collecting_trainers")
MODULES = {"transformers": "transformers.trainer", "lightning": "lightning"}


def run(sandbox: Sandbox, framework: str, code: int = 0, **variables: str) -> str:
    launcher = reknit_run(2, "--attach", "--snapshot-every=4", "--max-restarts=3")
    variables |= preloading(MODULES[framework])
    return run_source(sandbox, launcher, SOURCE, "out", framework, code=code, **variables).shown


@pytest.mark.parametrize("framework", MODULES)
def test_collected_values_equal_those_under_torchrun(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory, framework: str
) -> None:
    shown = run(sandbox, framework, KILL_AT="5 10")
    assert shown.count("resume verified") >= 2, shown
    assert "reknit: warning" not in shown, shown

    jobs = {"out": Reference(SOURCE, ranks=2, args=[framework])}
    reference = run_references(tmp_path_factory.mktemp("torchrun"), MODULES[framework], jobs)
    for file in ("out/result-0", "out/result-1"):
        assert (sandbox.directory / file).read_text() == (reference / file).read_text()


def test_resume_stops_without_values_that_cannot_be_saved(sandbox: Sandbox) -> None:
    shown = run(sandbox, "lightning", code=1, KILL_AT="10", OBJECTS="1")
    assert "model.bank.store" in shown, shown
    assert "model.losses" not in shown, shown
    assert "resume verified" not in shown, shown
