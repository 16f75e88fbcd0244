"""A restart mode job with an autoscaler and the local provider. The tests share the job."""

from __future__ import annotations

import pytest

from harness.sandbox import WITH_TORCH, Sandbox, until_or_exit
from support.runs.local_job import LocalJob
from support.runs.probes import latest_checkpoint_step, poll
from support.runs.state_steps import assert_each_step_ran_once, long_state_script


@pytest.fixture(scope="module")
def job(module_sandbox: Sandbox) -> LocalJob:
    """A job that has started with one node, and trains on two."""
    module_sandbox.env |= WITH_TORCH
    job = LocalJob(module_sandbox, "j", script=long_state_script())
    job.up({"REKNIT_PROVIDER": "local"})
    flags = ("--nnodes=1:2", "--autoscale=act,efficiency=0.3", "--checkpoint-every-seconds=86400")
    first = job.start_node("a", *flags)
    until_or_exit([first], lambda: len({step.pid for step in job.steps()}) == 3, "a second node")
    return job


def test_request_causes_a_checkpoint(job: LocalJob) -> None:
    step = max(record.step for record in job.steps())
    job.call("checkpoints", "save")
    poll(lambda: latest_checkpoint_step(job.sandbox, "j") > step, "the checkpoint")


def test_local_provider_grows_a_job_in_restart_mode_without_repeating_a_step(job: LocalJob) -> None:
    assert [event["workers"] for event in job.events("job.scaled")] == [2]
    assert [event["nodes"] for event in job.events("monitor.nodes")] == [2]
    assert [[member["node"] for member in world["members"]] for world in job.worlds()] == [
        ["a"],
        ["a", "local-1"],
    ]
    job.stop()
    assert_each_step_ran_once(job.steps())
