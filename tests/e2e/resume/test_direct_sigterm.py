"""`State` saves when a stop signal is sent to the ranks themselves, as Slurm can do."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterable

import pytest

from harness.job import reknit_run
from harness.processes import send_signal
from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.launcher_comparison import forking_torchrun, result_line, run, run_in_sequence, start

LAUNCHER = reknit_run(
    2, "--job=signaled", "--node=a", f"--grace={2 * TIMEOUT}", "--unresponsive-timeout=3"
)


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> str:
    outcomes = run_in_sequence(
        tmp_path_factory.mktemp("torchrun"), forking_torchrun(2), {"state_signaled": {}}
    )
    return outcomes["state_signaled"].result


def signal_in_step_7(
    sandbox: Sandbox,
    targets: Callable[[], Iterable[int]],
    number: int = signal.SIGTERM,
    **variables: str,
) -> Command:
    job = start(sandbox, LAUNCHER, "state_signaled", "", WAIT="1", **WITH_TORCH, **variables)
    until(lambda: len(list(sandbox.directory.glob("waiting-*"))) == 2, "step 7", TIMEOUT)
    send_signal(number, *targets())
    sandbox.open("signaled")
    return job


def assert_no_saved_step_was_repeated(sandbox: Sandbox) -> None:
    """A stop may run step 11 after its save, so that the resume can compare that step."""
    steps = list(map(int, (sandbox.directory / "steps-0").read_text().split()))
    assert steps in (list(range(1, 41)), [*range(1, 12), *range(11, 41)])


@pytest.mark.parametrize(
    "name", ["SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGXCPU"]
)
def test_job_resumes_at_the_same_step_when_every_process_is_signaled(
    sandbox: Sandbox, expected: str, name: str
) -> None:
    number = signal.Signals[name]
    job = signal_in_step_7(sandbox, sandbox.processes, number, PET_SIGNALS_TO_HANDLE=name)
    assert job.wait(TIMEOUT) != 0, job.shown
    assert "saved step 10" in job.shown
    assert "failed: exit code 0" not in job.shown, job.shown
    assert f"the checkpoints are in {sandbox.home}" in job.shown
    sandbox.assert_no_processes()
    assert result_line(run(sandbox, LAUNCHER, "state_signaled", "", **WITH_TORCH).out) == expected
    assert_no_saved_step_was_repeated(sandbox)


def test_handler_of_one_rank_runs_after_all_ranks_have_saved(
    sandbox: Sandbox, expected: str
) -> None:
    job = signal_in_step_7(sandbox, lambda: sandbox.pids("reknit worker signaled/a-1"), HANDLER="1")
    assert job.wait(TIMEOUT) == 0, job.shown
    assert result_line(job.out) == expected
    assert "saved step 10" in job.shown
    assert job.shown.count("HANDLED") == 1
    assert "resuming" not in job.shown
    assert_no_saved_step_was_repeated(sandbox)


def test_rank_that_is_blocked_in_a_collective_is_stopped_without_the_grace_period(
    sandbox: Sandbox, expected: str
) -> None:
    """Rank 1 is suspended, so rank 0 blocks.

    Its loader keeps the connection open even after rank 1 is killed.
    """
    job = signal_in_step_7(
        sandbox, lambda: sandbox.pids("reknit worker signaled/a-1"), signal.SIGSTOP
    )
    assert job.wait(TIMEOUT) == 0, job.shown
    assert result_line(job.out) == expected
