"""`--attach` makes a Trainer resume without an edit of the script, and is never silently idle."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path

import pytest

from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Sandbox
from support.framework_jobs import Reference, preloading, run_references, run_source, script_source

SOURCE = script_source("unedited_trainers")
MODULES = {"transformers": "transformers.trainer", "lightning": "lightning"}
NO_EFFECT = "--attach has had no effect"


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Train with each installed framework under torchrun. The jobs share their imports."""
    installed = [name for name in MODULES if importlib.util.find_spec(name)]
    modules = ",".join(MODULES[name] for name in installed)
    jobs = {name: Reference(SOURCE, ranks=1, args=[name]) for name in installed}
    return run_references(tmp_path_factory.mktemp("torchrun"), modules, jobs)


@pytest.mark.parametrize(
    ("framework", "variant"),
    [
        ("transformers", "preloaded"),
        pytest.param("transformers", "explicit", marks=pytest.mark.slow),
        ("lightning", "imported"),
        pytest.param("lightning", "explicit", marks=pytest.mark.slow),
    ],
)
def test_trainer_gives_the_weights_of_torchrun_when_a_rank_is_killed(
    sandbox: Sandbox, references: Path, framework: str, variant: str
) -> None:
    source = SOURCE
    if variant == "explicit":
        source = source.replace(
            "# ATTACH", f"from reknit.{framework} import attach; attach(trainer)"
        )
    variables = WITH_TORCH if variant == "imported" else preloading(MODULES[framework])
    launcher = reknit_run(1, "--attach", "--snapshot-every=3")
    shown = run_source(sandbox, launcher, source, "out", framework, KILL_AT="8", **variables).shown

    assert re.findall(r"resuming after step (\d+) from memory", shown) == ["6"], shown
    assert shown.count("reknit: attached the") == (0 if variant == "explicit" else 2), shown
    assert NO_EFFECT not in shown
    expected = (references / framework / "weights-0").read_text()
    assert (sandbox.directory / "out" / "weights-0").read_text() == expected


@pytest.mark.slow
def test_script_that_trains_without_a_trainer_is_not_restarted(sandbox: Sandbox) -> None:
    source = """
import torch
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
for _ in range(5):
    optimizer.step()
raise SystemExit(3)
"""
    shown = run_source(sandbox, reknit_run(1, "--attach"), source, "out", code=1).shown
    assert f"{NO_EFFECT}: the script is training" in shown
    assert "not known to resume" in shown.splitlines()[-1]


@pytest.mark.slow
def test_script_that_finishes_without_a_trainer_gets_one_warning(sandbox: Sandbox) -> None:
    shown = run_source(sandbox, reknit_run(2, "--attach"), "pass", "out").shown
    assert shown.count(f"{NO_EFFECT}: the script has finished") == 1, shown


def test_program_that_cannot_be_attached_is_rejected(sandbox: Sandbox) -> None:
    run = sandbox.call("run", "--attach", "--no-python", "true", code=2)
    assert "--attach cannot reach" in run.shown
