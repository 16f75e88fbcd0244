"""Nodes fail, leave and return in a job on three hosts. All tests but the last share one job."""

from __future__ import annotations

import itertools
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.processes import send_signal
from harness.waiting import TIMEOUT
from support.runs.multi_host_job import CONTROL_PLANE, MultiHostJob, multi_host_job
from support.runs.timings import record


@pytest.fixture(scope="module")
def shared_job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MultiHostJob]:
    """The first worker that registers is frozen at once, so the others must start without it."""
    with multi_host_job(tmp_path_factory.mktemp("job"), "abc", "--last-call=10") as job:
        job.start()
        first = job.wait_for_event("worker.registered")
        send_signal(signal.SIGSTOP, first["pid"])
        job.wait_for_steps(job.workers - {first["worker"]}, 3)
        send_signal(signal.SIGCONT, first["pid"])
        yield job


def test_job_starts_when_a_worker_freezes_after_it_registers(job: MultiHostJob) -> None:
    assert set(job.ring()) == job.workers


def test_gossip_reports_a_lost_host(job: MultiHostJob) -> None:
    """On a busy machine other evidence can arrive first, so the test repeats the fault until gossip
    takes part.
    """
    assert job.wait_for_event("job.submitted")["gossip"] == "train"
    for node in itertools.islice(itertools.cycle(job.nodes), 9):
        worker = f"{node}-0"
        with job.recovers(evicted={worker}) as since:
            job.hosts.unplug(job.host(node))
            try:
                record(
                    "host lost with gossip", job.wait_for_recovery(since, job.workers - {worker})
                )
            finally:
                job.hosts.plug(job.host(node))
        evidence = job.wait_for_event("world.changed", since, removed=[worker])["evidence"]
        if any(item["source"] == "gossip" and item["about"] in (node, worker) for item in evidence):
            return
    pytest.fail("no eviction was based on gossip")


def test_launcher_restarts_an_agent_that_is_killed_with_its_worker(job: MultiHostJob) -> None:
    with job.recovers(restarted={"b-0"}):
        killed_at = send_signal(
            signal.SIGKILL, *job.pids("b", "reknit.worker.agent"), job.worker_pids()["b-0"]
        )
        record("agent and worker killed", job.wait_for_recovery(killed_at, job.workers - {"b-0"}))


def test_nodes_leave_gracefully_and_return_under_their_names(job: MultiHostJob) -> None:
    remaining = set(job.workers)
    with job.recovers(restarted={"a-0", "c-0"}) as since:
        for node in "ca":
            job.launchers[node].signal(signal.SIGTERM)
            assert job.launchers[node].wait(TIMEOUT) == 128 + signal.SIGTERM, job.launchers[
                node
            ].shown
            job.wait_for_event("node.left", since, node=node)
            remaining.remove(f"{node}-0")
            job.wait_until_training(remaining)
        assert not any(event["computed_again"] for event in job.events("ring.recovered", since))
        for node in "ca":
            job.start_node(node)


def test_one_of_two_nodes_continues_when_the_path_between_them_is_cut(job: MultiHostJob) -> None:
    """Neither side is a majority. The third node is killed first, and restarted at the end."""
    pair = {"a-0", "b-0"}
    record("node killed", job.wait_for_recovery(send_signal(signal.SIGKILL, *job.pids("c")), pair))
    pids, since = job.worker_pids(), time.time()
    job.hosts.cut(job.host("a"), job.host("b"))
    try:
        (evicted,) = job.wait_for(lambda: job.evicted(since) & pair, "an eviction")
        record("path between two hosts cut", job.wait_for_recovery(since, pair - {evicted}))
    finally:
        job.hosts.heal(job.host("a"), job.host("b"))
        job.start_node("c")
    job.wait_until_training()
    assert all(job.worker_pids()[worker] == pids[worker] for worker in pair)


def test_all_steps_are_bitwise_identical_to_a_run_without_failures(job: MultiHostJob) -> None:
    job.assert_bitwise_identical()
    assert job.json("ledger", "verify")["ok"]


def test_job_restarts_when_all_nodes_are_replaced_while_the_broker_is_frozen(
    tmp_path: Path,
) -> None:
    """The broker stores the events of the departing nodes late, and the job briefly has no
    members.
    """
    checkpoints = (f"--checkpoint-dir={tmp_path / 'shared'}", "--checkpoint-every-steps=5")
    with multi_host_job(tmp_path, "ab", "--last-call=120", *checkpoints) as job:
        job.start()
        job.wait_until_training()
        job.wait_for_event("checkpoint.committed")
        (broker,) = job.pids(CONTROL_PLANE, "nats-server")
        services, incarnations = job.pids(CONTROL_PLANE, "reknit.services."), job.incarnations()
        send_signal(signal.SIGSTOP, broker)

        def signal_launchers() -> bool:
            """A launcher that receives a second signal does not wait for the broker."""
            running = [
                launcher for launcher in job.launchers.values() if launcher.process.poll() is None
            ]
            for launcher in running:
                launcher.signal(signal.SIGTERM)
            return not running

        job.wait_for(signal_launchers, "the launchers have exited")
        for node in job.nodes:
            job.start_node(node)
        send_signal(signal.SIGCONT, broker)
        job.wait_until_training()
        assert all(job.incarnations()[worker] > incarnations[worker] for worker in job.workers)
        assert job.pids(CONTROL_PLANE, "reknit.services.") == services
