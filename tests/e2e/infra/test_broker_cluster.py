"""Broker failures in a job on a cluster of three brokers.

The tests share the job and run in order.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Iterator

import pytest

from harness.clusters import Cluster
from harness.job import Job
from harness.processes import SERVICES, send_signal
from harness.sandbox import Sandbox
from harness.step_log import Step, StepLog
from harness.waiting import TIMEOUT, until
from support.runs.step_notes import SCRIPT, assert_matches_baseline, wait_until_training_together
from support.runs.timings import record


class ClusterJob(Job):
    """A job whose nodes `a` and `b` have one worker each."""

    def __init__(self, sandbox: Sandbox, cluster: Cluster) -> None:
        super().__init__(sandbox, "t")
        self.cluster = cluster
        self.notes = StepLog(sandbox.directory)

    def latest_step(self, worker: str) -> Step:
        return self.notes.latest_by_worker()[worker]

    def fail(self, *pids: int, leader: bool, workers_afterwards: int) -> None:
        """Kill a broker and the given processes, wait until training continues, and restart the
        broker.
        """
        asyncio.run(self.cluster.wait_until_replicated())
        broker = (asyncio.run(self.cluster.leader()) + (0 if leader else 1)) % 3
        self.cluster.kill(broker)
        try:
            send_signal(signal.SIGKILL, *pids)
            wait_until_training_together(self.notes, workers_afterwards, TIMEOUT)
            until(
                lambda: asyncio.run(self.cluster.leader()) != broker, "a live leader", TIMEOUT, 0.5
            )
            step = self.latest_step("a-0").step
            until(
                lambda: self.sandbox.json("status", "--job=t")["progress"]["committed"] > step,
                "new steps in the event log",
                TIMEOUT,
                1.0,
            )
        finally:
            self.cluster.start(broker)


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterJob]:
    sandbox = Sandbox(tmp_path_factory.mktemp("job"))
    sandbox.env["REKNIT_NATS_SYSTEM_PASSWORD"] = "p-two"
    sandbox.script("train.py", SCRIPT)
    with Cluster(tmp_path_factory.mktemp("brokers")) as cluster, sandbox:
        asyncio.run(cluster.formed())
        nats = f"--nats=nats://reknit:p-one@{cluster.url.replace('nats://', '')}"
        for service in SERVICES:
            sandbox.start("service", service, nats)
        job = ClusterJob(sandbox, cluster)
        flags = (nats, "--ring", "--nnodes=1:2", "--last-call=0", "--checkpoint-every-steps=20")
        for node in "ab":
            job.launch(*flags, "train.py", ".", "0.1", "99999", "-1", node=node)
            wait_until_training_together(job.notes, len(job.launchers))
        yield job


def test_membership_is_unchanged_when_the_leader_dies(job: ClusterJob) -> None:
    generation = job.latest_step("a-0").generation
    job.fail(leader=True, workers_afterwards=2)
    assert job.latest_step("a-0").generation == generation


def test_worker_is_replaced_when_it_dies_with_a_follower(job: ClusterJob) -> None:
    survivor, victim = job.latest_step("a-0").pid, job.latest_step("b-0").pid
    job.fail(victim, leader=False, workers_afterwards=2)
    assert job.latest_step("a-0").pid == survivor
    assert job.latest_step("b-0").pid != victim


def test_job_resumes_when_all_workers_die_with_the_leader(job: ClusterJob) -> None:
    until(lambda: job.sandbox.json("checkpoints", "ls", "--job=t"), "a checkpoint", TIMEOUT, 1.0)
    pids = {job.latest_step(worker).pid for worker in ("a-0", "b-0")}
    job.fail(*pids, leader=True, workers_afterwards=2)
    assert not pids & {job.latest_step(worker).pid for worker in ("a-0", "b-0")}


def test_training_continues_when_a_node_dies_with_the_leader(job: ClusterJob) -> None:
    """The surviving node needs a membership change, which has to wait for the election."""
    asyncio.run(job.cluster.wait_until_replicated())
    before, killed_at = job.latest_step("a-0"), time.time()
    job.fail(*job.pids("b"), leader=True, workers_afterwards=1)
    assert job.latest_step("a-0").pid == before.pid
    resumed_at = min(step.time for step in job.notes.read() if step.generation > before.generation)
    record("leader and a node killed", resumed_at - killed_at)


def test_no_step_or_generation_is_lost_or_duplicated(job: ClusterJob) -> None:
    asyncio.run(job.cluster.wait_until_replicated())
    generations = [
        world["generation"]
        for world in job.sandbox.json("status", "--membership", "--history", "--job=t")
    ]
    assert generations == list(range(1, len(generations) + 1))
    assert job.sandbox.json("ledger", "verify", "--job=t")["ok"]
    job.sandbox.call("stop", "--job=t")
    job.launchers["a"].wait(TIMEOUT)
    assert_matches_baseline(job.notes, job.sandbox.directory)
