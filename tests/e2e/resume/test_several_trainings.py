"""The code after each training sees the same weights as under torchrun, whichever training a
restart interrupts.
"""

from __future__ import annotations

import shutil

import pytest

from harness.checkpoints import saved_checkpoints
from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, WITHOUT_OPTIMIZER, Command, Sandbox
from support.launcher_comparison import forking_torchrun, result_line, run, run_in_sequence


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> str:
    outcomes = run_in_sequence(
        tmp_path_factory.mktemp("torchrun"), forking_torchrun(2), {"state_folds": {"PLAIN": "1"}}
    )
    return outcomes["state_folds"].result


def run_folds(
    sandbox: Sandbox, *flags: str, ranks: int = 2, code: int = 0, **variables: str
) -> Command:
    launcher = reknit_run(ranks, "--job=folds", "--checkpoint-dir=checkpoints", "--keep=1", *flags)
    return run(sandbox, launcher, "state_folds", "", code=code, **WITH_TORCH, **variables)


def test_folds_resume_exactly_after_kills_in_and_between_them(
    sandbox: Sandbox, expected: str
) -> None:
    job = run_folds(
        sandbox, "--max-restarts=9", KILL_AT="after-0 12 after-1 15 20 after-2", NEW_STATE="1"
    )
    assert result_line(job.out) == expected, job.shown
    assert len(list(sandbox.directory.glob("killed-*"))) == 6
    assert "skipping training 2" in job.shown
    assert "reknit: warning" not in job.shown, job.shown


def test_final_states_survive_retention_a_higher_limit_and_a_resize(
    sandbox: Sandbox, expected: str
) -> None:
    assert "more than 2 trainings" in run_folds(sandbox, code=1, MAX_TRAININGS="2").shown
    killed = run_folds(
        sandbox, "--checkpoint-every-steps=2", "--max-restarts=0", code=1, KILL_AT="20"
    )
    assert "resuming after step 13" in killed.shown

    resized = result_line(run_folds(sandbox, ranks=1).out)
    assert resized.split()[:3] == expected.split()[:3]
    assert result_line(run_folds(sandbox, "--resume=latest", ranks=1).out) == resized

    shortened = run_folds(sandbox, "--resume=latest", ranks=1, code=1, FOLDS="1")
    assert "must start the same trainings" in shortened.shown

    latest = saved_checkpoints(sandbox.directory / "checkpoints", "folds")[0]
    shutil.rmtree(latest.earlier_trainings[1])
    failed = run_folds(sandbox, "--resume=latest", "--max-restarts=0", ranks=1, code=1)
    assert "the final state of training 2 is unavailable" in failed.shown


@pytest.mark.parametrize("fault", ["step", "iterable"])
def test_exception_on_one_rank_does_not_wait_for_a_collective_state_dict(
    sandbox: Sandbox, fault: str
) -> None:
    job = run(
        sandbox,
        reknit_run(2, "--max-restarts=0"),
        "exception_in_loop",
        "",
        code=1,
        FAULT=fault,
        **WITHOUT_OPTIMIZER,
    )
    assert "ValueError: injected failure" in job.shown
    assert ("reading the state" in job.out) == (fault == "step")


def interrupt_second_fold(sandbox: Sandbox, shape: str, code: int = 0) -> tuple[str, list[str]]:
    """Return the output of the job, and the weight that each fold has saved."""
    job = run(
        sandbox,
        reknit_run(2),
        "state_saved_folds",
        "",
        code=code,
        SHAPE=shape,
        KILL_AT="8",
        **WITHOUT_OPTIMIZER,
    )
    return job.shown, [path.read_text() for path in sorted(sandbox.directory.glob("fold-*"))]


def test_script_that_omits_a_finished_fold_fails_before_it_writes_a_file(sandbox: Sandbox) -> None:
    shown, weights = interrupt_second_fold(sandbox, "omitting", code=1)
    assert "starts training 1 with another value of fold than before" in shown, shown
    assert weights == ["4"]


def test_folds_inside_an_outer_loop_keep_their_files(sandbox: Sandbox) -> None:
    shown, weights = interrupt_second_fold(sandbox, "nested")
    assert "resume verified" in shown, shown
    assert weights == ["4", "8"]


def test_resume_is_not_verified_when_code_between_inner_loops_runs_again(sandbox: Sandbox) -> None:
    shown, _ = interrupt_second_fold(sandbox, "consecutive")
    assert "resume check is inconclusive" in shown, shown
    assert "ran again with the restored weights" in shown
