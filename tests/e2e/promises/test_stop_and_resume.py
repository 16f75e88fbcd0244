"""A named ring mode job is stopped, killed and resumed, always with the same command.

The job takes no periodic checkpoints, so each test knows which checkpoint is the latest. The tests
run in order, and each one leaves the job to the next.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.torch import load_file

import reknit
from harness.checkpoints import flip_data_bit
from harness.processes import kill
from support.promises.ring_job import Json, Mark, RingJob, Worker, ring_job
from support.promises.workload import digest

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RingJob]:
    with ring_job(tmp_path_factory.mktemp("resume")) as job:
        yield job


def is_running(job: RingJob) -> bool:
    return "n" in job.launchers and job.launchers["n"].process.poll() is None


def ensure_running(job: RingJob) -> list[Worker]:
    """Run the job's command unless it is running, and return the two workers."""
    if not is_running(job):
        job.start_node(
            "n",
            "--ring",
            "--nproc-per-node",
            "2",
            "--allow-chaos",
            "--checkpoint-every-seconds",
            "86400",
        )
        job.follow_events()
    return job.wait_for_ring(2)


def stop(job: RingJob) -> Json:
    """Stop the job gracefully, and return its latest checkpoint."""
    ensure_running(job)
    job.call("stop")
    assert job.wait_for_exit(job.launchers["n"]) == 128 + signal.SIGTERM
    job.event_log.stop_following()
    return job.json("checkpoints", "ls", "--verify")[0]


def latest_checkpoint(job: RingJob) -> Json:
    """Return the latest checkpoint. If there is none, stop the job to create one."""
    checkpoints = job.json("checkpoints", "ls") if job.launchers else []
    return checkpoints[0] if checkpoints else stop(job)


def assert_resumed_from(
    job: RingJob, checkpoint: Json, since: Mark, previous: list[Worker]
) -> Json:
    """Assert that new processes continued from a checkpoint with the correct weights.

    Return the restore event.
    """
    restored = job.wait_for_event("checkpoint.restored", since, checkpoint=checkpoint["id"])
    workers = job.wait_for_ring(2)
    assert not set(workers) & set(previous)
    steps = [
        record
        for record in job.steps(since)
        if record["pid"] not in [worker.pid for worker in previous]
    ]
    assert min(record["step"] for record in steps) == checkpoint["step"] > 0
    return restored


def test_job_resumes_from_memory_when_all_workers_are_killed(job: RingJob) -> None:
    workers = ensure_running(job)
    since = job.mark()
    step = job.kill_during_step(*workers)
    restored = job.wait_for_event("checkpoint.restored", since)
    assert (restored["memory"], restored["checkpoint"]) == (True, "")
    assert 0 < restored["step"] <= step
    assert not set(job.wait_for_ring(2)) & set(workers)
    job.assert_bitwise_identical(since)


def test_stop_saves_the_last_step_and_the_same_command_resumes(job: RingJob) -> None:
    workers = ensure_running(job)
    checkpoint = stop(job)
    assert checkpoint["step"] == max(record["step"] for record in job.steps(pid=workers[0].pid)) + 1
    assert job.json("status")["state"] == "stopped"
    job.assert_ledger_verifies()
    job.sandbox.assert_no_processes()
    since = job.mark()
    ensure_running(job)
    assert_resumed_from(job, checkpoint, since, workers)
    job.assert_bitwise_identical(since)


def test_job_returns_to_its_checkpoint_when_a_bit_flips_in_one_of_two_workers(job: RingJob) -> None:
    checkpoint = latest_checkpoint(job)
    workers = victim, _ = ensure_running(job)
    since = job.mark()
    # Bit 23 is the lowest bit of an exponent, so the next optimizer step changes a weight.
    job.call(
        "debug", "chaos", "flip-bit", "--worker", victim.name, "--target", "moments", "--bit", "23"
    )
    assert_resumed_from(job, checkpoint, since, workers)
    job.assert_bitwise_identical(since, corrupted=victim)


def test_same_command_resumes_when_the_launcher_is_killed(job: RingJob) -> None:
    checkpoint = latest_checkpoint(job)
    workers = ensure_running(job)
    job.event_log.stop_following()
    kill(job.launchers["n"].pid)
    job.launchers["n"].wait()
    job.wait_for(lambda: not job.sandbox.processes(), "all processes to end with the launcher")
    since = job.mark()
    ensure_running(job)
    assert_resumed_from(job, checkpoint, since, workers)
    job.assert_bitwise_identical(since)
    job.assert_ledger_verifies()


def test_export_writes_the_weights_of_the_plain_loop(job: RingJob) -> None:
    checkpoint = latest_checkpoint(job)
    job.call("checkpoints", "export", "--to", "model.safetensors")
    weights = load_file(job.sandbox.directory / "model.safetensors")
    assert digest(weights) == job.reference.digest_after(checkpoint["step"] - 1)


def test_load_returns_the_weights_of_the_plain_loop(
    job: RingJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = latest_checkpoint(job)
    monkeypatch.setenv("REKNIT_HOME", str(job.sandbox.home))
    assert digest(reknit.load("latest")["model"]) == job.reference.digest_after(
        checkpoint["step"] - 1
    )


def test_damaged_checkpoint_is_skipped(job: RingJob) -> None:
    intact = latest_checkpoint(job)
    workers = ensure_running(job)
    damaged = stop(job)
    flip_data_bit(Path(damaged["path"]))
    assert [row["state"] for row in job.json("checkpoints", "ls", "--verify", code=1)[:2]] == [
        "damaged",
        "verified",
    ]

    since = job.mark()
    ensure_running(job)
    (skipped,) = assert_resumed_from(job, intact, since, workers)["skipped"]
    assert Path(damaged["path"]).name in skipped
    job.assert_bitwise_identical(since)


def test_job_fails_when_the_script_keeps_raising_at_the_same_step(job: RingJob) -> None:
    ensure_running(job)
    since = job.mark()
    step = max(record["step"] for record in job.steps()) + 3
    with job.fault("raise-at-step", step):
        assert job.wait_for_exit(job.launchers["n"]) == 1
    job.event_log.read()
    failures = job.events("worker.failed", since)
    assert len(failures) > 2
    assert {(event["error_type"], event["step"]) for event in failures} == {
        ("ZeroDivisionError", step)
    }
    (finished,) = job.events("job.finished", since)
    assert finished["outcome"] == "failed"
    # The first failure does not count as a repetition if it precedes the records of many committed
    # steps.
    assert finished["root_worker"] in {event["worker"] for event in failures}
