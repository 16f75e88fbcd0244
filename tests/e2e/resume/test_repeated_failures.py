"""Which failures end a real job that uses `reknit.State`."""

from __future__ import annotations

from harness.events import job_events
from harness.job import reknit_run
from harness.sandbox import WITHOUT_OPTIMIZER, Sandbox
from support.launcher_comparison import run

JOB = "repeated"


def test_job_fails_only_when_it_aborts_twice_without_progress(sandbox: Sandbox) -> None:
    run(sandbox, reknit_run(2, "--job", JOB), "repeated_aborts", "", code=1, **WITHOUT_OPTIMIZER)
    aborts = job_events(sandbox, JOB).of("worker.exited", signal="SIGABRT")
    steps = [abort["last_step"] for abort in aborts]
    assert steps[:2] == [20, 80]
    assert steps[-2:] == [110, 110]


def test_error_in_the_use_of_state_is_not_retried(sandbox: Sandbox) -> None:
    sandbox.script(
        "train.py",
        """
import reknit
state = reknit.State(value=0)
for step in state.loop(range(50)):
    state.value = object()
""",
    )
    job = sandbox.call(
        "run", "--job", JOB, "--max-restarts=3", "train.py", code=1, variables=WITHOUT_OPTIMIZER
    )
    assert "StateError" in job.shown
    assert sandbox.json("status", "--job", JOB)["world"]["restarts"] == 0


def test_resume_that_differs_is_reported_after_the_job_has_completed(sandbox: Sandbox) -> None:
    """The script sends the verdict itself, because only the path from the rank to the user is under
    test.
    """
    sandbox.script("train.py", "import rank_probes\nrank_probes.report_inexact_resume(step=40)")
    job = sandbox.call("run", "--job", JOB, "train.py")
    assert "resume differs after step 40" in job.err[-1], job.shown
    assert sandbox.json("status", "--job", JOB)["resume"]["mismatch"]["step"] == 40
    assert "resume-differs" in sandbox.call("alerts", "--all", "--job", JOB).shown
