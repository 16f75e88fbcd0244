"""Which failures end a real job that uses `reknit.State`, and how a resume that differs is
reported.
"""

from __future__ import annotations

from harness.events import job_events
from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Command, Sandbox
from support.launcher_comparison import result_line, run

JOB = "repeated"


def run_loop(sandbox: Sandbox, body: str, *flags: str, code: int) -> Command:
    script = (
        "import os, reknit\nstate = reknit.State(value=0)\nfor step in "
        f"state.loop(range(50)):\n    {body}\n"
    )
    sandbox.script("train.py", script)
    return sandbox.call(
        "run", "--job", JOB, *flags, "train.py", code=code, env=sandbox.env | WITH_TORCH
    )


def test_job_completes_when_it_makes_progress_between_two_aborts(sandbox: Sandbox) -> None:
    job = run(sandbox, reknit_run(2, "--job", JOB), "two_aborts", "out", **WITH_TORCH)
    assert result_line(job.out) == "RESULT steps=120"
    assert sandbox.json("status", "--job", JOB)["world"]["restarts"] == 2


def test_job_fails_when_it_aborts_twice_at_the_same_step(sandbox: Sandbox) -> None:
    run_loop(sandbox, "if step == 20: os.abort()", code=1)
    aborts = job_events(sandbox, JOB).of("worker.exited", signal="SIGABRT")
    assert [exit_["last_step"] for exit_ in aborts][-2:] == [20, 20]


def test_error_in_the_use_of_state_is_not_retried(sandbox: Sandbox) -> None:
    job = run_loop(sandbox, "state.value = object()", "--max-restarts=3", code=1)
    assert "StateError" in job.shown
    assert sandbox.json("status", "--job", JOB)["world"]["restarts"] == 0


def test_resume_that_differs_is_reported_after_the_job_has_completed(sandbox: Sandbox) -> None:
    """The script sends the verdict itself, because only the path from the rank to the user is under
    test.
    """
    sandbox.script(
        "train.py",
        """
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import ResumeChecked
from reknit.worker.process import agent_channel as channel
event = ResumeChecked(from_env(WORKER, WorkerContext).run, 1, 40, "differs", "the weights differ")
channel.send(channel.to_agent(), channel.ResumeCompared(event))
""",
    )
    job = sandbox.call("run", "--job", JOB, "train.py")
    assert "resume differs after step 40" in job.err[-2]  # The goodput follows.
    assert sandbox.json("status", "--job", JOB)["resume"]["mismatch"]["step"] == 40
    assert "resume-differs" in sandbox.call("alerts", "--all", "--job", JOB).shown
