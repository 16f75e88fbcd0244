"""Nodes fail and return in a job on two hosts. The tests share the job."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator

import pytest

from harness.processes import AGENT_PROCESS, send_signal, service_process
from support.runs.multi_host_job import CONTROL_PLANE, MultiHostJob, multi_host_job
from support.runs.timings import record


@pytest.fixture(scope="module")
def shared_job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MultiHostJob]:
    """The first worker freezes after it registers, so the second worker must start without it."""
    directory = tmp_path_factory.mktemp("job")
    checkpoints = (f"--checkpoint-dir={directory / 'shared'}", "--checkpoint-every-steps=5")
    with multi_host_job(directory, "ab", "--last-call=10", *checkpoints) as job:
        job.start()
        first = job.wait_for_event("worker.registered")
        send_signal(signal.SIGSTOP, first["pid"])
        job.wait_for_steps(job.workers - {first["worker"]}, 3)
        send_signal(signal.SIGCONT, first["pid"])
        yield job


def test_job_starts_when_a_worker_freezes_after_it_registers(job: MultiHostJob) -> None:
    assert set(job.ring()) == job.workers


def test_launcher_restarts_an_agent_that_is_killed_with_its_worker(job: MultiHostJob) -> None:
    with job.recovers(restarted={"b-0"}):
        killed_at = send_signal(
            signal.SIGKILL, *job.pids("b", AGENT_PROCESS), job.worker_pids()["b-0"]
        )
        record("agent and worker killed", job.wait_for_recovery(killed_at, job.workers - {"b-0"}))


def test_one_of_two_nodes_continues_when_the_path_between_them_is_cut(job: MultiHostJob) -> None:
    """Neither side is a majority."""
    pids, since = job.worker_pids(), time.time()
    job.hosts.cut(job.host("a"), job.host("b"))
    try:
        (evicted,) = job.wait_for(lambda: job.evicted(since), "an eviction")
        record("path between two hosts cut", job.wait_for_recovery(since, job.workers - {evicted}))
    finally:
        job.hosts.heal(job.host("a"), job.host("b"))
    job.wait_until_training()
    assert {worker for worker, pid in job.worker_pids().items() if pid != pids[worker]} == {evicted}


def test_ledger_is_complete_after_the_faults(job: MultiHostJob) -> None:
    job.assert_ledger_verifies()


def test_job_restarts_when_all_nodes_are_replaced_while_the_broker_is_frozen(
    job: MultiHostJob,
) -> None:
    """The broker stores the departures late, and the job briefly has no members."""
    job.wait_for_event("checkpoint.committed")
    (broker,) = job.pids(CONTROL_PLANE, "nats-server")
    services, incarnations = job.pids(CONTROL_PLANE, service_process()), job.incarnations()
    send_signal(signal.SIGSTOP, broker)

    def signal_launchers() -> bool:
        """A launcher that receives a second SIGINT does not wait for the broker."""
        running = [launcher for launcher in job.launchers.values() if launcher.is_running]
        for launcher in running:
            launcher.signal(signal.SIGINT)
        return not running

    job.wait_for(signal_launchers, "the launchers have exited")
    for node in job.nodes:
        job.start_node(node)
    send_signal(signal.SIGCONT, broker)
    job.wait_until_training()
    assert all(job.incarnations()[worker] > incarnations[worker] for worker in job.workers)
    assert job.pids(CONTROL_PLANE, service_process()) == services


def test_all_steps_are_bitwise_identical_to_a_run_without_failures(job: MultiHostJob) -> None:
    job.assert_bitwise_identical()
