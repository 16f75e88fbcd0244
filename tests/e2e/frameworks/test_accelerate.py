"""A loop with Accelerate and `State` gives torchrun's results for the loop without `State`."""

from __future__ import annotations

import collections
from pathlib import Path

import pytest
import torch

from harness.job import reknit_run
from harness.sandbox import Command, Sandbox
from support.framework_jobs import Reference, preloading, run_references, script_source
from support.launcher_comparison import run

SCRIPT = "accelerate_features"
PRELOADED = preloading("accelerate")
RESIZABLE = {"SEEDABLE": "1", "SCHEDULER": "plain"}


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    cases = {"seedable": {"SEEDABLE": "1"}, "workers": {"WORKERS": "2"}, "resizable": RESIZABLE}
    source = script_source(SCRIPT)
    jobs = {name: Reference(source, variables=variables) for name, variables in cases.items()}
    return run_references(tmp_path_factory.mktemp("torchrun"), "accelerate", jobs)


def with_state(
    sandbox: Sandbox, ranks: int, *flags: str, code: int = 0, **variables: str
) -> Command:
    launcher = reknit_run(ranks, "--job=accelerate", *flags)
    return run(sandbox, launcher, SCRIPT, "actual", code=code, STATE="1", **PRELOADED, **variables)


def assert_identical(sandbox: Sandbox, job: Command, reference: Path) -> None:
    for rank in range(3):
        actual = torch.load(sandbox.directory / "actual" / f"state-{rank}.pt")
        expected = torch.load(reference / f"state-{rank}.pt")
        torch.testing.assert_close(
            [actual[0], actual[1]["state"]], [expected[0], expected[1]["state"]], rtol=0, atol=0
        )
        assert (actual[1]["param_groups"], actual[2]) == (expected[1]["param_groups"], expected[2])
    assert "reknit: warning" not in job.shown


def samples_by_step(out: Path) -> dict[str, set[str]]:
    found = collections.defaultdict(set)
    for path in out.glob("trained-*"):
        for step, *samples in map(str.split, path.read_text().splitlines()):
            found[step].update(samples)
    return found


def test_resume_restores_the_scaler_the_epochs_and_the_prefetched_batch(
    sandbox: Sandbox, references: Path
) -> None:
    job = with_state(sandbox, 3, SEEDABLE="1", KILLS="2 12")
    assert_identical(sandbox, job, references / "seedable")


def test_late_resume_with_workers_does_not_load_the_consumed_samples(
    sandbox: Sandbox, references: Path
) -> None:
    job = with_state(sandbox, 3, WORKERS="2", KILLS="12 21")
    assert_identical(sandbox, job, references / "workers")
    # Each rank has 20 samples in the last loop. At most two steps and one round of its two workers
    # remain.
    assert len((sandbox.directory / "actual" / "loaded-0-2").read_text().split()) <= 12


def test_resize_that_keeps_the_global_batch_continues_at_the_right_sample(
    sandbox: Sandbox, references: Path
) -> None:
    with_state(sandbox, 3, "--max-restarts=0", code=1, KILLS="12", **RESIZABLE)
    resized = with_state(sandbox, 2, **RESIZABLE)
    assert "the world size changed from 3 to 2" in resized.shown
    expected = samples_by_step(references / "resizable")
    assert samples_by_step(sandbox.directory / "actual") == expected
