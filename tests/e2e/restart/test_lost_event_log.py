"""Restart mode regains control of its ranks after a separate control plane has lost its disk."""

from __future__ import annotations

import shutil

from harness.sandbox import WITH_TORCH, Sandbox, kill_control_plane
from harness.step_log import StepLog
from support.runs.state_steps import (
    STATE_SCRIPT,
    assert_resumed_exactly,
    repeated_steps,
    wait_for_restart,
)
from support.runs.step_notes import wait_until_training_together


def test_healthy_ranks_restart_without_repeating_a_step(sandbox: Sandbox) -> None:
    sandbox.call("up")
    arguments = "--job=t", "--nproc-per-node=2", str(STATE_SCRIPT), str(sandbox.directory)
    job, steps = (
        sandbox.start("run", *arguments, env=sandbox.env | WITH_TORCH),
        StepLog(sandbox.directory),
    )
    ranks = wait_until_training_together(steps, 2)
    kill_control_plane(sandbox)
    for path in (sandbox.home / "up" / "broker").iterdir():
        if path.is_dir():  # The files hold the broker's port and credentials.
            shutil.rmtree(path)
    sandbox.call("up")

    wait_for_restart(steps, ranks)
    sandbox.open("go")
    assert job.wait() == 0, job.shown
    assert not repeated_steps(steps, 2)
    assert_resumed_exactly(steps, 2)
    assert sandbox.json("report", "--job=t")["has_lost_events"]
