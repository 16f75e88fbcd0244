"""A script that mixes Trainers and loops gives the same results as under torchrun, where `attach`
does nothing.
"""

from __future__ import annotations

from harness.job import reknit_run, torchrun
from harness.sandbox import WITH_TORCH, Sandbox
from support.launcher_comparison import result_line, run

PRELOADED = {
    "REKNIT_PRELOAD_MODULES": (
        f"{WITH_TORCH['REKNIT_PRELOAD_MODULES']},lightning.pytorch,transformers.trainer"
    ),
    "JE_ARROW_MALLOC_CONF": "background_thread:false",  # The forkserver must not have threads.
}
KILLS = "fit-8 fit-11 fit-15 train0-6 train1-1 train1-8 loop-0 loop-3"


def test_each_training_returns_its_original_results_after_restarts(sandbox: Sandbox) -> None:
    actual = run(
        sandbox,
        reknit_run(1, "--max-restarts=20"),
        "several_trainers",
        "",
        KILL_AT=KILLS,
        **PRELOADED,
    )
    assert "reknit: warning" not in actual.shown, actual.shown
    assert len(list(sandbox.directory.glob("killed-*"))) == len(KILLS.split())
    expected = run(sandbox, torchrun(1), "several_trainers", "")
    assert result_line(actual.out) == result_line(expected.out), actual.shown


def test_stages_that_load_their_own_checkpoints_resume_exactly(sandbox: Sandbox) -> None:
    script = "own_checkpoint_stages"
    kills = "fit-3 fit-11 fit-14 train-4 train-12"
    actual = run(
        sandbox,
        reknit_run(1, "--max-restarts=20"),
        script,
        "",
        KILL_AT=kills,
        OUTPUT="actual",
        **PRELOADED,
    )
    assert "reknit: warning" not in actual.shown, actual.shown
    assert len(list(sandbox.directory.glob("killed-*"))) == len(kills.split())
    expected = run(sandbox, torchrun(1), script, "", OUTPUT="expected")
    assert result_line(actual.out) == result_line(expected.out), actual.shown
