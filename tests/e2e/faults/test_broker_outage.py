"""Outages of the broker in a job on four hosts.

All tests share the job, and the last one verifies its steps.
"""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Iterator

import psutil
import pytest

from harness.processes import send_signal
from harness.state_directory import delete_stored_events
from support.runs.multi_host_job import CONTROL_PLANE, MultiHostJob, multi_host_job

LONG_OUTAGE_STEPS = 20
"""These steps take at least 8 s, which exceeds the timeouts of the failure detector."""
SHORT_OUTAGE_SECONDS = 3.0
"""The duration of an outage during which the ring cannot make progress.

The outcome must not depend on it.
"""


@pytest.fixture(scope="module")
def shared_job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MultiHostJob]:
    with multi_host_job(tmp_path_factory.mktemp("job"), "abcd", "--last-call=120") as job:
        job.pace = 0.2  # Each of the four workers has only two micro-batches per step.
        job.start()
        job.wait_until_training()
        yield job


@contextlib.contextmanager
def broker_killed(job: MultiHostJob) -> Iterator[None]:
    """Kill the broker, and freeze its supervisor to delay the restart."""
    (broker,) = job.pids(CONTROL_PLANE, "nats-server")
    supervisor = psutil.Process(broker).ppid()
    send_signal(signal.SIGSTOP, supervisor)
    send_signal(signal.SIGKILL, broker)
    try:
        yield
    finally:
        send_signal(signal.SIGCONT, supervisor)


@contextlib.contextmanager
def broker_frozen(job: MultiHostJob) -> Iterator[None]:
    """Freeze the broker, so that its connections stay open but it does not reply."""
    (broker,) = job.pids(CONTROL_PLANE, "nats-server")
    send_signal(signal.SIGSTOP, broker)
    try:
        yield
    finally:
        send_signal(signal.SIGCONT, broker)


@contextlib.contextmanager
def control_plane_unplugged(job: MultiHostJob) -> Iterator[None]:
    """Disconnect the host. The services keep their broker, but receive no heartbeats."""
    job.hosts.unplug(job.host(CONTROL_PLANE))
    try:
        yield
    finally:
        job.hosts.plug(job.host(CONTROL_PLANE))


@contextlib.contextmanager
def control_plane_killed(job: MultiHostJob) -> Iterator[None]:
    """Kill the broker, the services and their supervisor, and run `reknit up` again afterwards."""
    send_signal(signal.SIGKILL, *job.pids(CONTROL_PLANE))
    try:
        job.wait_for(lambda: not job.pids(CONTROL_PLANE), "the control plane has exited")
        yield
    finally:
        job.start_control_plane()


def delete_event_log(job: MultiHostJob) -> None:
    delete_stored_events(job.home(CONTROL_PLANE))


def test_training_continues_without_evictions_when_the_control_plane_is_unreachable(
    job: MultiHostJob,
) -> None:
    with job.recovers():
        with control_plane_unplugged(job):
            job.wait_for_steps(job.workers, LONG_OUTAGE_STEPS)
        latest = max(step.step for step in job.steps())
        job.wait_for(
            lambda: any(event["last"] > latest for event in job.events("shards.committed")),
            "new steps in the ledger",
        )
        job.wait_for_steps(job.workers, 8)  # Leaves the failure detector time to misbehave.


def test_ring_waits_for_the_broker_when_workers_die_during_an_outage(job: MultiHostJob) -> None:
    pids, ring = job.worker_pids(), job.ring()
    # The first worker holds the ledger records that have not been published.
    victims = [ring[0], ring[2]]
    with job.recovers(restarted=victims), broker_killed(job):
        job.wait_for_steps(job.workers, 3)
        send_signal(signal.SIGKILL, *(pids[victim] for victim in victims))
        time.sleep(SHORT_OUTAGE_SECONDS)


def test_connection_that_is_reset_during_an_outage_is_restored_afterwards(
    job: MultiHostJob,
) -> None:
    neighbors = [job.host(worker) for worker in job.ring()[1:3]]
    with job.recovers() as since:
        with broker_frozen(job):
            assert job.hosts.reset(*neighbors)
            time.sleep(SHORT_OUTAGE_SECONDS)
        job.wait_for_recovery(since, job.workers)


def test_worker_that_freezes_during_an_outage_is_evicted_afterwards(job: MultiHostJob) -> None:
    victim = job.ring()[1]
    pid = job.worker_pids()[victim]
    with job.recovers(restarted={victim}) as since:
        try:
            with control_plane_killed(job):
                send_signal(signal.SIGSTOP, pid)
            job.wait_for_recovery(since, job.workers - {victim})
        finally:
            # On a busy machine, the agent may already have replaced the worker.
            send_signal(signal.SIGKILL, pid)


def test_ledger_is_complete_after_the_outages(job: MultiHostJob) -> None:
    assert job.json("ledger", "verify")["ok"]


def test_job_recovers_from_a_worker_failure_after_the_event_log_is_lost(job: MultiHostJob) -> None:
    pids, world = job.worker_pids(), job.world()
    with control_plane_killed(job):
        delete_event_log(job)
        job.wait_for_steps(job.workers, 3)
    assert (
        job.wait_for_event("world.changed", generation=world["generation"])["members"]
        == world["members"]
    )
    with job.recovers(restarted={"d-0"}):
        job.wait_for_recovery(send_signal(signal.SIGKILL, pids["d-0"]), job.workers - {"d-0"})
    status = job.json("status")
    # On a busy machine, a worker may really be slower than the others.
    assert status["state"] == "running" or status["reason"].startswith("straggler"), status
    assert status["progress"]["committed"] > 0
    assert not job.json("ledger", "verify", code=1)["ok"], "the ledger must report the lost records"


def test_worker_that_waits_for_admission_joins_after_the_event_log_is_lost(
    job: MultiHostJob,
) -> None:
    pid = job.worker_pids()["c-0"]
    since = send_signal(signal.SIGSTOP, pid)
    job.wait_until_training(job.workers - {"c-0"})
    # The services are frozen, so that the worker registers but is not admitted.
    keep_running = {*job.pids(CONTROL_PLANE, "nats-server"), *job.pids(CONTROL_PLANE, "--follow")}
    send_signal(signal.SIGSTOP, *set(job.pids(CONTROL_PLANE)) - keep_running)
    send_signal(signal.SIGCONT, pid)
    waiting = job.wait_for_event("worker.registered", since, worker="c-0")
    with control_plane_killed(job):
        delete_event_log(job)
    job.wait_until_training()
    # After its admission, the worker restarts, because it is inside an old step.
    admitted = [each for world in job.events("world.changed", since) for each in world["members"]]
    assert waiting["incarnation"] in {member["incarnation"] for member in admitted}


def test_all_steps_are_bitwise_identical_to_a_run_without_failures(job: MultiHostJob) -> None:
    job.assert_bitwise_identical()
