"""A repeated command resumes a script that has left its last loop early and exited with code 0."""

from __future__ import annotations

from pathlib import Path

from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Command, Sandbox
from support.launcher_comparison import forking_torchrun, result_line, run, run_in_sequence

SCRIPT = "state_early_exit"


def submit(sandbox: Sandbox, **variables: str) -> Command:
    launcher = reknit_run(1, "--job=early", "--run-id=requeued")
    return run(sandbox, launcher, SCRIPT, "", **WITH_TORCH, **variables)


def steps(job: Command) -> list[int]:
    return [int(line.split()[-1]) for line in job.out if "STEP" in line]


def test_requeue_repeats_the_step_in_which_the_script_left(
    sandbox: Sandbox, tmp_path: Path
) -> None:
    (reference := tmp_path / "torchrun").mkdir()
    expected = run_in_sequence(reference, forking_torchrun(1), {SCRIPT: {}})[SCRIPT].result
    assert steps(submit(sandbox, LEAVE="sys.exit", LEAVE_AT="3")) == [1, 2, 3]
    assert steps(submit(sandbox, LEAVE="before")) == []
    assert steps(submit(sandbox, LEAVE="os._exit", LEAVE_AT="5")) == [3, 4, 5]
    assert steps(submit(sandbox, LEAVE="return", LEAVE_AT="9")) == [5, 6, 7, 8, 9]
    for first_step in (9, 20, 20):
        job = submit(sandbox)
        assert "the previous run left its training loop early; resuming" in job.shown
        assert steps(job) == list(range(first_step, 21))
        assert result_line(job.out) == expected


def test_requeue_exits_when_a_later_loop_has_run_to_its_end(sandbox: Sandbox) -> None:
    assert "RESULT" in submit(sandbox, LATER_LOOP="1").shown
    assert "RESULT" not in submit(sandbox, LATER_LOOP="1").shown
