"""The autoscaler asks the provider for a node when a new worker does not fit on the existing
nodes.
"""

from __future__ import annotations

from harness.sandbox import Sandbox, until_or_exit
from harness.waiting import TIMEOUT, until
from reknit.config.settings import usable_cores
from support.runs.local_job import LocalJob
from support.runs.state_steps import assert_each_step_ran_once, long_state_script


def test_local_provider_starts_a_node_when_another_worker_is_efficient(sandbox: Sandbox) -> None:
    job = LocalJob(sandbox, "j")
    job.up({"REKNIT_PROVIDER": "local"})
    # A worker with one thread per core fills its node.
    size = ("--nnodes", "1:2", "--threads", str(usable_cores()))
    job.start_node("a", "--ring", *size, "--autoscale", "act,efficiency=0.3,max=2")
    until(
        lambda: any(step.worker == "local-1-0" for step in job.steps()),
        "a second node",
        TIMEOUT,
        every=0.5,
    )
    job.wait_until_training({"a-0", "local-1-0"})
    assert [(e["workers"], e["alert"]) for e in job.events("job.scaled")] == [
        (2, "scaling-recommended/2-workers/1")
    ]
    assert [event["nodes"] for event in job.events("monitor.nodes")] == [2]
    job.stop()
    job.check()


def test_local_provider_grows_a_job_in_restart_mode_without_repeating_a_step(
    sandbox: Sandbox,
) -> None:
    job = LocalJob(sandbox, "j", script=long_state_script())
    job.up({"REKNIT_PROVIDER": "local"})
    job.start_node("a", "--nnodes", "1:2", "--autoscale", "act,efficiency=0.3")
    until_or_exit(
        sandbox.commands, lambda: len({step.pid for step in job.steps()}) == 3, "a second node", 0.5
    )
    assert [event["workers"] for event in job.events("job.scaled")] == [2]
    assert [event["nodes"] for event in job.events("monitor.nodes")] == [2]
    assert [[member["node"] for member in world["members"]] for world in job.worlds()] == [
        ["a"],
        ["a", "local-1"],
    ]
    job.stop()
    assert_each_step_ran_once(job.steps())
