"""The checks of a restore and of the repeated steps, and `--test-resume`, in real jobs."""

from __future__ import annotations

import signal
import sys

import pytest

from harness.checkpoints import can_verify_resume_from, saved_checkpoints
from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Command, Sandbox, until_or_exit
from support.launcher_comparison import SCRIPTS, result_line, run, start


def run_script(sandbox: Sandbox, *flags: str, code: int = 0, **variables: str) -> Command:
    return run(
        sandbox,
        reknit_run(1, "--job=checked", *flags),
        "state_mistakes",
        "",
        code=code,
        **WITH_TORCH,
        **variables,
    )


def verdicts(sandbox: Sandbox) -> list[tuple[str, bool]]:
    events = [row["event"] for row in sandbox.json("events", "--job=checked", "--area", "job")]
    return [
        (event["verdict"], event["test"])
        for event in events
        if event["kind"] == "job.resume_checked"
    ]


def test_resume_test_runs_once_and_does_not_change_the_result(sandbox: Sandbox) -> None:
    """The script also has an item that opts out of the restore check."""
    expected = run(sandbox, [sys.executable], "state_mistakes", "")
    job = run_script(sandbox, "--test-resume", MISTAKE="forgets on purpose", KILL_AT="50")
    assert result_line(job.out) == result_line(expected.out)
    assert verdicts(sandbox) == [("verified", True), ("verified", False)]


@pytest.mark.parametrize(
    ("mistake", "verdict", "code", "message"),
    [
        ("rate", "differs", 1, "in step 20, a learning rate"),
        ("noise", "nondeterministic", 0, "two replays"),
    ],
)
def test_resume_test_distinguishes_lost_state_from_nondeterminism(
    sandbox: Sandbox, mistake: str, verdict: str, code: int, message: str
) -> None:
    job = run_script(sandbox, "--test-resume", code=code, MISTAKE=mistake)
    assert verdicts(sandbox) == [(verdict, True)]
    assert message in job.shown


def test_resume_that_differs_stops_the_job_without_a_checkpoint(sandbox: Sandbox) -> None:
    flags = ["--checkpoint-dir=checkpoints"]
    job = run_script(sandbox, *flags, code=1, MISTAKE="counter", KILL_AT="25")
    assert "--on-resume-mismatch alert" in job.shown
    assert verdicts(sandbox) == [("differs", False)]
    assert "RESULT" not in job.shown
    assert job.shown.count("not the same as before") == 1, job.shown
    assert "Likely" not in job.shown
    assert "Likely" in sandbox.call("report", "--job=checked").shown
    assert "resume-differs" in sandbox.call("alerts", "--all", "--job=checked", code=None).shown
    assert "differs" in sandbox.call("status", "--job=checked", code=None).shown
    assert saved_checkpoints(sandbox.directory / "checkpoints", "checked") == []


def test_nondeterministic_job_continues_after_a_second_replay(sandbox: Sandbox) -> None:
    job = run_script(sandbox, "--max-restarts=1", MISTAKE="noise", KILL_AT="25")
    assert verdicts(sandbox) == [("nondeterministic", False)]
    assert "RESULT" in job.shown


def test_item_that_ignores_its_state_fails_the_job_without_another_restart(
    sandbox: Sandbox,
) -> None:
    job = run_script(sandbox, code=1, MISTAKE="forgets", KILL_AT="25")
    assert "counter was not restored correctly" in job.shown
    assert job.shown.count("resuming after") == 1


def start_epochs(sandbox: Sandbox, *flags: str, ranks: int = 1, **variables: str) -> Command:
    launcher = reknit_run(ranks, "--job=checked", "--checkpoint-dir=checkpoints", *flags)
    return start(sandbox, launcher, "omitted_item", "", **WITH_TORCH, **variables)


@pytest.mark.parametrize(
    ("omitted", "ranks", "expected"),
    [("nothing", 2, "resume verified:"), ("optimizer", 1, "warning: resume differs:")],
)
def test_omitted_item_is_found_from_memory_and_from_a_periodic_checkpoint(
    sandbox: Sandbox, omitted: str, ranks: int, expected: str
) -> None:
    flags = ["--on-resume-mismatch=alert"] if omitted == "optimizer" else []
    first = start_epochs(
        sandbox,
        "--checkpoint-every-steps=32",
        *flags,
        ranks=ranks,
        OMIT=omitted,
        KILL="1",
        HANG="1",
    )
    until_or_exit(
        [first],
        lambda: can_verify_resume_from(sandbox.directory / "checkpoints", 32),
        "record",
    )
    first.until(expected)
    assert "resuming after step 20 from memory" in first.shown
    sandbox.clean()  # All snapshots are lost with the agent.
    first.wait()

    second = start_epochs(sandbox, ranks=ranks, OMIT=omitted)
    assert second.wait() == (omitted == "optimizer"), second.shown
    assert "resuming after step 32 from checkpoint" in second.shown
    assert second.shown.count(expected) == 1, second.shown
    assert "compared step" in sandbox.call("report", "--job=checked").shown


def test_deliberate_change_does_not_stop_a_resume_from_the_checkpoint_of_a_saver(
    sandbox: Sandbox,
) -> None:
    command = ("run", "--standalone", "--job=checked", "--grace=12")
    source = (SCRIPTS / "omitted_item.py").read_text()
    sandbox.env |= WITH_TORCH
    sandbox.script("train.py", source)
    first = sandbox.start(*command, "train.py", env=sandbox.env | {"HANG": "1"})
    first.until("WAITING")
    first.signal(signal.SIGTERM)
    first.wait()
    sandbox.script("train.py", source.replace(".square()", ".abs()"))
    second = sandbox.call(*command, "--resume=latest", "train.py", "2")
    assert verdicts(sandbox) == [("inconclusive", False)], first.shown + second.shown
    assert "the change of the code and the command line" in second.shown


def test_resume_test_finds_state_that_changes_once_per_epoch(sandbox: Sandbox) -> None:
    job = start_epochs(sandbox, "--test-resume", OMIT="curriculum")
    assert job.wait() == 1, job.shown
    assert verdicts(sandbox) == [("verified", True), ("differs", True)]


def test_resume_test_reports_the_steps_that_it_has_covered(sandbox: Sandbox) -> None:
    job = start_epochs(sandbox, "--test-resume", "--test-resume-at=40", ranks=2)
    assert job.wait() == 0, job.shown
    assert job.shown.count("verified") == 3, job.shown
    verdicts = sandbox.json("status", "--job=checked")["resume"]["summary"]
    for step, compared in (13, 6), (19, 21), (40, 5):
        assert f"resume test: verified after step {step} ({compared} compared steps)" in verdicts
    assert "was tested beyond the first epoch; state that first changes after step 40" in job.shown
