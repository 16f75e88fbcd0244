"""A job continues after a shared broker has deleted or lost its events."""

from __future__ import annotations

import asyncio

from harness.control_plane import expire_finished_jobs
from harness.job import Job
from harness.sandbox import WITH_TORCH, Sandbox, kill_control_plane
from harness.state_directory import delete_stored_events
from harness.step_log import StepLog
from support.runs.state_steps import (
    STATE_SCRIPT,
    assert_resumed_exactly,
    repeated_steps,
    wait_for_restart,
)
from support.runs.step_notes import wait_until_training_together


def restart_control_plane_without_its_events(sandbox: Sandbox) -> None:
    kill_control_plane(sandbox)
    delete_stored_events(sandbox.home)
    sandbox.call("up")


def test_job_repeats_no_step_when_its_events_expire_or_are_lost(sandbox: Sandbox) -> None:
    sandbox.call("up")
    command = "run", "--job=t", "--nproc-per-node=2", str(STATE_SCRIPT), str(sandbox.directory)
    steps = StepLog(sandbox.directory)
    job = sandbox.start(*command, env=sandbox.env | WITH_TORCH)
    ranks = wait_until_training_together(steps, 2)
    sandbox.call("stop", "--job=t")
    job.wait()
    asyncio.run(expire_finished_jobs(sandbox.home))

    job = sandbox.start(*command, env=sandbox.env | WITH_TORCH)
    ranks = wait_for_restart(steps, ranks)
    compared = repeated_steps(steps, 2)  # A resume after a stop repeats one step as a check.
    assert len(compared) <= 1

    restart_control_plane_without_its_events(sandbox)
    wait_for_restart(steps, ranks)
    sandbox.open("go")
    assert job.wait() == 0, job.shown
    assert repeated_steps(steps, 2) == compared
    assert_resumed_exactly(steps, 2)
    assert sandbox.json("report", "--job=t")["has_lost_events"]


def test_script_that_is_not_known_to_resume_runs_to_its_end(sandbox: Sandbox) -> None:
    sandbox.call("up")
    script = "echo $RANK >> starts; until [ $RANK = 1 -o -e finish ]; do sleep 0.1; done"
    job = Job(sandbox, "t")
    launcher = job.launch("--nproc-per-node=2", "--no-python", "sh", "-c", script)
    job.wait_for_event("worker.exited")

    restart_control_plane_without_its_events(sandbox)
    Job(sandbox, "t").wait_for_event("world.changed")  # A new `Job` reads only the new log.
    sandbox.open("finish")
    assert launcher.wait() == 0, launcher.shown
    assert job.json("status")["has_lost_events"]
    assert sorted((sandbox.directory / "starts").read_text().split()) == ["0", "1"]
