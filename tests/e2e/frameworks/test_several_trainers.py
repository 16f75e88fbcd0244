"""A script that mixes Trainers and loops gives the same results as under torchrun, where `attach`
does nothing.
"""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import Reference, preloading, run_references, script_source
from support.launcher_comparison import result_line, run

MODULES = "lightning.pytorch,transformers.trainer"
KILLS = {
    "several_trainers": "fit-8 fit-11 fit-15 train0-6 train1-1 train1-8 loop-0 loop-3",
    "own_checkpoint_stages": "fit-3 fit-11 fit-14 train-4 train-12",
}


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    jobs = {script: Reference(script_source(script), ranks=1) for script in KILLS}
    return run_references(tmp_path_factory.mktemp("torchrun"), MODULES, jobs)


@pytest.mark.parametrize("script", KILLS)
def test_each_training_returns_its_original_results_after_restarts(
    sandbox: Sandbox, references: Path, script: str
) -> None:
    launcher = reknit_run(1, "--max-restarts=20")
    actual = run(sandbox, launcher, script, "actual", KILL_AT=KILLS[script], **preloading(MODULES))

    assert "reknit: warning" not in actual.shown, actual.shown
    assert len(list(sandbox.directory.glob("killed-*"))) == len(KILLS[script].split())
    expected = (references / f"{script}.stdout").read_text().splitlines()
    assert result_line(actual.out) == result_line(expected), actual.shown


def test_same_command_resumes_before_the_early_stop_of_a_trainer(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory
) -> None:
    script = "trainers_early_stop"
    jobs = {script: Reference(script_source(script), ranks=1)}
    reference = run_references(tmp_path_factory.mktemp("torchrun"), MODULES, jobs)
    launcher = reknit_run(1, "--job=early")
    for first, last in itertools.pairwise(["fit-1", "fit-3", "train-4", "refit-6", "refit-6"]):
        job = run(sandbox, launcher, script, "", STOP_AT=last, **preloading(MODULES))
        steps = [line.split()[-1] for line in job.out if "STEP" in line]
        assert (steps[0], steps[-1]) == (first, last), job.shown
    expected = (reference / f"{script}.stdout").read_text().splitlines()
    assert result_line(job.out) == result_line(expected), job.shown
