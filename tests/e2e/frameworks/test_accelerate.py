"""A loop with Accelerate and `State` gives the results of the script without `State` under
torchrun.
"""

from __future__ import annotations

import collections

import torch

from harness.job import reknit_run, torchrun
from harness.sandbox import WITH_TORCH, Command, Sandbox
from support.launcher_comparison import run

SCRIPT = "accelerate_features"
PRELOADED = {"REKNIT_PRELOAD_MODULES": f"{WITH_TORCH['REKNIT_PRELOAD_MODULES']},accelerate"}


def with_state(
    sandbox: Sandbox, ranks: int, *flags: str, code: int = 0, **variables: str
) -> Command:
    launcher = reknit_run(ranks, "--job=accelerate", *flags)
    return run(sandbox, launcher, SCRIPT, "actual", code=code, STATE="1", **PRELOADED, **variables)


def assert_identical(sandbox: Sandbox, job: Command) -> None:
    for rank in range(3):
        actual, expected = (
            torch.load(sandbox.directory / out / f"state-{rank}.pt")
            for out in ("actual", "expected")
        )
        torch.testing.assert_close(
            [actual[0], actual[1]["state"]], [expected[0], expected[1]["state"]], rtol=0, atol=0
        )
        assert (actual[1]["param_groups"], actual[2]) == (expected[1]["param_groups"], expected[2])
    assert "reknit: warning" not in job.shown


def samples_by_step(sandbox: Sandbox, out: str) -> dict[str, set[str]]:
    found = collections.defaultdict(set)
    for path in (sandbox.directory / out).glob("trained-*"):
        for step, *samples in map(str.split, path.read_text().splitlines()):
            found[step].update(samples)
    return found


def test_resume_restores_the_scaler_the_epochs_and_the_prefetched_batch(sandbox: Sandbox) -> None:
    run(sandbox, torchrun(3), SCRIPT, "expected", SEEDABLE="1")
    assert_identical(sandbox, with_state(sandbox, 3, SEEDABLE="1", KILLS="2 12"))


def test_late_resume_with_workers_does_not_load_the_consumed_samples(sandbox: Sandbox) -> None:
    run(sandbox, torchrun(3), SCRIPT, "expected", WORKERS="2")
    assert_identical(sandbox, with_state(sandbox, 3, WORKERS="2", KILLS="12 21"))
    # Each rank has 20 samples in the last loop. At most two steps and one round of its two workers
    # remain.
    assert len((sandbox.directory / "actual" / "loaded-0-2").read_text().split()) <= 12


def test_resize_that_keeps_the_global_batch_continues_at_the_right_sample(sandbox: Sandbox) -> None:
    options = {"SEEDABLE": "1", "SCHEDULER": "plain"}
    run(sandbox, torchrun(3), SCRIPT, "expected", **options)
    with_state(sandbox, 3, "--max-restarts=0", code=1, KILLS="12", **options)
    resized = with_state(sandbox, 2, **options)
    assert "the world size changed from 3 to 2" in resized.shown
    assert samples_by_step(sandbox, "actual") == samples_by_step(sandbox, "expected")
