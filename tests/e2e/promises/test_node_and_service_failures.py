"""Ring mode survives failures of nodes, services and the broker.

All tests share one job on the control plane of ``reknit up``. Node ``a`` has two workers and node
``b`` has one.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import psutil
import pytest

from harness.checkpoints import readable_checkpoints
from harness.control_plane import is_configured
from harness.processes import AGENT_PROCESS, kill, service_process
from harness.sandbox import kill_control_plane
from support.promises.ring_job import JOB, WORKER_LOST_ALERT, RingJob, members, ring_job

WORKERS = {"a": 2, "b": 1}


def start_node(job: RingJob, node: str) -> None:
    checkpoints = ("--checkpoint-dir", "checkpoints", "--checkpoint-every-steps", "10")
    job.start_node(
        node, "--ring", "--nnodes", "1:2", "--nproc-per-node", str(WORKERS[node]), *checkpoints
    )


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RingJob]:
    with ring_job(tmp_path_factory.mktemp("nodes")) as job:
        job.sandbox.call("up")
        # The first launcher submits the job, and its --nproc-per-node determines the maximum number
        # of workers.
        start_node(job, "a")
        job.wait_for(
            lambda: any(map(is_configured, job.sandbox.pids(AGENT_PROCESS))), "the first agent"
        )
        start_node(job, "b")
        job.follow_events()
        yield job


@pytest.mark.parametrize(
    ("service", "victim_index", "event", "fields"),
    [
        ("membership", 0, "world.changed", {}),
        ("shards", 2, "shards.planned", {}),
        ("checkpoint", 0, "checkpoint.deleted", {}),
        # This worker has not failed before, so no earlier alert for it can still be active.
        ("monitor", 1, "monitor.alert", {"alert": WORKER_LOST_ALERT, "state": "raised"}),
    ],
)
def test_training_continues_when_a_service_is_down(
    job: RingJob, service: str, victim_index: int, event: str, fields: dict
) -> None:
    """The service is frozen first, because its supervisor would restart a killed service
    immediately.
    """
    workers = job.wait_for_ring(3)
    since = job.mark()
    instances = set(job.sandbox.pids(service_process(service)))
    assert instances
    for pid in instances:
        os.kill(pid, signal.SIGSTOP)
    job.wait_for_steps(workers)
    kill(*instances)
    job.wait_for(
        lambda: set(job.sandbox.pids(service_process(service))) - instances,
        f"a new {service} service",
    )

    # The loss of a worker gives the new instance something to decide, for as long as the
    # replacement has not joined.
    victim = workers[victim_index]
    survivors = [worker for worker in workers if worker != victim]
    restarted = job.mark()
    with job.fault("pause-start", "all"):
        kill(victim.pid)
        job.wait_for_event(event, restarted, **fields)
    job.assert_nothing_lost(since, survivors)


@pytest.mark.slow
def test_steps_and_checkpoints_continue_without_the_broker_until_a_worker_dies(
    job: RingJob,
) -> None:
    victim, *survivors = job.wait_for_ring(3)
    since = job.mark()
    job.event_log.stop_following()
    kill_control_plane(job.sandbox)
    job.wait_for(lambda: not job.sandbox.pids("nats-server"), "the broker to exit")

    job.wait_for_steps([victim, *survivors])

    def saved_steps() -> list[int]:
        saved = readable_checkpoints(job.sandbox.directory / "checkpoints", JOB)
        return [checkpoint.step for checkpoint in saved]

    step = max(saved_steps(), default=0)
    job.wait_for(lambda: max(saved_steps(), default=0) > step, "a checkpoint without the broker")
    job.kill_during_step(victim)

    job.sandbox.call("up")
    job.follow_events()
    job.wait_for_steps(survivors)
    assert victim not in job.wait_for_ring(3)
    job.assert_nothing_lost(since, survivors)


@pytest.mark.slow
def test_other_node_continues_when_a_forkserver_is_killed(job: RingJob) -> None:
    *victims, survivor = job.wait_for_ring(3)
    since = job.mark()
    forkserver = psutil.Process(victims[-1].pid).parent()
    assert "reknit forkserver" in " ".join(forkserver.cmdline())
    kill(forkserver.pid)
    assert set(job.wait_for_ring(3)) & {*victims, survivor} == {survivor}
    assert [survivor] in map(members, job.events("world.changed", since))
    job.assert_nothing_lost(since, [survivor])


def test_other_node_continues_when_a_node_is_killed_and_the_node_rejoins(job: RingJob) -> None:
    *survivors, victim = job.wait_for_ring(3)
    since = job.mark()
    with job.paused(victim):
        job.kill_node(victim.node)
    assert job.wait_for_ring(2) == survivors
    job.wait_for_event(
        "monitor.alert", since, alert="node-lost", subject=victim.node, state="raised"
    )
    start_node(job, victim.node)
    assert [worker.node for worker in job.wait_for_ring(3)] == ["a", "a", "b"]
    job.assert_nothing_lost(since, survivors)


def test_drained_node_leaves_at_a_step_boundary(job: RingJob) -> None:
    """The node does not return, so this must be the last test that needs three workers."""
    *survivors, leaving = job.wait_for_ring(3)
    since = job.mark()
    job.call("drain", leaving.node)
    assert job.wait_for_exit(job.launchers[leaving.node]) == 0
    assert job.wait_for_ring(2) == survivors
    assert {world["planned"] for world in job.events("world.changed", since)} == {True}
    job.assert_nothing_lost(since, survivors)


def test_ledger_verifies_after_node_and_service_failures(job: RingJob) -> None:
    since = job.mark()
    job.wait_for_event("shards.committed", since)
    job.assert_ledger_verifies()
