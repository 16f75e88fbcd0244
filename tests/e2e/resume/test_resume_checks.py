"""The checks of a restore and of the repeated steps, and `--test-resume`, in real jobs."""

from __future__ import annotations

import sys

import pytest

from support.launcher_comparison import reknit_run, result_line, run
from support.launchers import WITH_TORCH, Command, Sandbox


def run_script(sandbox: Sandbox, *flags: str, code: int = 0, **variables: str) -> Command:
    return run(
        sandbox, reknit_run(1, "--job=checked", *flags), "state_mistakes", "", code=code, **WITH_TORCH, **variables
    )


def verdicts(sandbox: Sandbox) -> list[tuple[str, bool]]:
    events = [row["event"] for row in sandbox.json("events", "--job=checked", "--area", "job")]
    return [(event["verdict"], event["test"]) for event in events if event["kind"] == "job.resume_checked"]


def test_resume_test_runs_once_and_does_not_change_the_result(sandbox: Sandbox) -> None:
    expected = run(sandbox, [sys.executable], "state_mistakes", "")
    job = run_script(sandbox, "--test-resume", KILL_AT="50")
    assert result_line(job.out) == result_line(expected.out)
    assert verdicts(sandbox) == [("verified", True), ("verified", False)]


@pytest.mark.parametrize(
    ("mistake", "verdict", "code", "message"),
    [("scheduler", "differs", 1, "in step 20, a learning rate"), ("noise", "nondeterministic", 0, "two replays")],
)
def test_resume_test_tells_lost_state_from_nondeterminism(
    sandbox: Sandbox, mistake: str, verdict: str, code: int, message: str
) -> None:
    job = run_script(sandbox, "--test-resume", code=code, MISTAKE=mistake)
    assert verdicts(sandbox) == [(verdict, True)]
    assert message in job.shown


@pytest.mark.parametrize(("response", "code"), [("alert", 0), ("stop", 1)])
def test_resume_that_differs_raises_an_alert(sandbox: Sandbox, response: str, code: int) -> None:
    job = run_script(sandbox, f"--on-resume-mismatch={response}", code=code, MISTAKE="noise", KILL_AT="25")
    assert verdicts(sandbox) == [("differs", False)]
    assert ("RESULT" in job.shown) == (response == "alert")
    assert "resume-differs" in sandbox.call("alerts", "--all", "--job=checked", code=None).shown
    assert "differs" in sandbox.call("status", "--job=checked", code=None).shown


def test_item_that_ignores_its_state_fails_the_job_without_another_restart(sandbox: Sandbox) -> None:
    job = run_script(sandbox, code=1, MISTAKE="forgets", KILL_AT="25")
    assert "counter was not restored correctly" in job.shown
    assert job.shown.count("resuming after") == 1


def test_item_can_opt_out_of_the_restore_check(sandbox: Sandbox) -> None:
    assert "resume verified" in run_script(sandbox, MISTAKE="forgets on purpose", KILL_AT="25").shown
