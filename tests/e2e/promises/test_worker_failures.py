"""Ring mode survives failures of its workers, and reports them.

All tests share one job with three workers.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import os
import shutil
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urljoin

import psutil
import pytest
from prometheus_client.parser import text_string_to_metric_families

from harness.processes import kill
from harness.waiting import TIMEOUT
from support.promises.ring_job import (
    CHECKPOINT_FAILED_ALERT,
    JOB,
    WORKER_DIVERGED_ALERT,
    WORKER_LOST_ALERT,
    Json,
    Mark,
    RingJob,
    Worker,
    members,
    ring_job,
)
from support.servers.collector import Collector, Span, collector
from support.servers.webhook_receiver import Webhook, receiving


@pytest.fixture(scope="module")
def webhook() -> Iterator[Webhook]:
    with receiving() as server:
        yield server


@pytest.fixture(scope="module")
def otlp() -> Iterator[Collector]:
    with collector() as server:
        yield server


def small_disk(directory: Path) -> tuple[str, ...]:
    """Return a command prefix that mounts a private 64 MiB file system, or no prefix if that is not
    permitted.
    """
    script = 'mount -t tmpfs -o size=64m tmpfs "$0" && exec "$@"'
    prefix = ("unshare", "--map-root-user", "--mount", "sh", "-c", script, str(directory))
    works = (
        shutil.which("unshare")
        and not subprocess.run([*prefix, "true"], capture_output=True, check=False).returncode
    )
    return prefix if works else ()


@pytest.fixture(scope="module")
def job(
    tmp_path_factory: pytest.TempPathFactory, webhook: Webhook, otlp: Collector
) -> Iterator[RingJob]:
    with ring_job(tmp_path_factory.mktemp("workers")) as job:
        disk = job.sandbox.directory / "disk"
        disk.mkdir()
        env = job.sandbox.env | {
            "REKNIT_ALERT_WEBHOOK": webhook.url,
            "OTEL_EXPORTER_OTLP_ENDPOINT": otlp.url,
        }
        checkpoints = ("--checkpoint-dir", str(disk), "--checkpoint-every-steps", "10")
        flags = ("--ring", "--nproc-per-node", "3", "--allow-chaos", *checkpoints)
        job.start_node("n", *flags, env=env, wrap=small_disk(disk))
        job.follow_events()
        yield job


@dataclasses.dataclass(frozen=True)
class Kill:
    since: Mark
    step: int
    victim: Worker
    survivors: list[Worker]
    ring_afterwards: list[Worker]


@pytest.fixture(scope="module")
def killed(job: RingJob) -> Kill:
    """Kill the worker that is first in the ring, and wait for its replacement."""
    victim, *survivors = job.wait_for_ring(3)
    since = job.mark()
    step = job.kill_during_step(victim)
    return Kill(since, step, victim, survivors, job.wait_for_ring(3))


def test_survivors_finish_the_step_when_a_worker_is_killed(job: RingJob, killed: Kill) -> None:
    assert (
        job.wait_for_event("worker.exited", killed.since, pid=killed.victim.pid)["code"]
        == -signal.SIGKILL
    )
    assert members(job.events("world.changed", killed.since)[0]) == killed.survivors
    assert (
        job.wait_for_event("ring.recovered", killed.since, step=killed.step)["computed_again"] > 0
    )
    finished_by = {record["pid"] for record in job.steps(killed.since, step=killed.step)}
    assert finished_by >= {survivor.pid for survivor in killed.survivors}
    assert killed.victim.pid not in finished_by
    job.assert_nothing_lost(killed.since, killed.survivors)


def test_replacement_joins_when_a_worker_is_killed(killed: Kill) -> None:
    replacement, *others = killed.ring_afterwards
    assert others == killed.survivors
    assert replacement.name == killed.victim.name
    assert replacement.pid != killed.victim.pid


def test_alert_reaches_the_webhook(job: RingJob, killed: Kill, webhook: Webhook) -> None:
    expected = {
        "job": JOB,
        "alert": WORKER_LOST_ALERT,
        "subject": killed.victim.name,
        "state": "raised",
    }
    job.wait_for(
        lambda: any(expected.items() <= body.items() for body in webhook.bodies),
        f"a post with {expected}",
    )


def test_trace_of_a_kill_names_the_victim_the_decisions_and_the_recovery(
    job: RingJob, killed: Kill, otlp: Collector
) -> None:
    victim = f"worker {killed.victim.name}"
    expected = {
        ("reknit", "incident (failure)"),
        (victim, "killed by SIGKILL"),
        ("reknit-membership", "evict workers"),
        ("reknit-shards", "assign slots"),
        ("reknit-monitor", "raised worker-lost"),
        *((f"worker {each.name}", "commit a step") for each in killed.survivors),
        ("reknit-membership", "admit replacement"),
        (victim, "sync the state"),
    }

    def first_trace() -> list[Span]:
        spans = sorted(otlp.spans, key=lambda span: span.start)
        found = [span.trace for span in spans if span.service == "reknit-membership" and span.error]
        return [span for span in spans if span.trace in found[:1]]

    job.wait_for(
        lambda: {(span.service, span.name) for span in first_trace()} >= expected, "the trace"
    )
    (root,) = (span for span in first_trace() if not span.parent)
    assert {span.parent for span in first_trace()} == {"", root.span}
    connected = next(span for span in first_trace() if span.name == "connect the ring")
    assert root.start < connected.start < root.end
    assert otlp.refused == []


@pytest.mark.usefixtures("killed")
def test_report_shows_a_recovery_as_json(job: RingJob) -> None:
    def shows_recovery() -> bool:
        return any(
            one["kind"] == "failure" and not one["ongoing"]
            for one in job.json("report")["incidents"]
        )

    job.wait_for(shows_recovery, "the report of the failure")


def test_status_shows_progress_and_workers_as_json(job: RingJob) -> None:
    workers = job.wait_for_ring(3)
    status = job.json("status")
    # On a busy machine, a worker may really be slower than the others.
    assert status["state"] == "running" or status["reason"].startswith("straggler"), status
    assert status["progress"]["committed"] > 0
    active = {row["worker"]: row["pid"] for row in status["workers"] if row["state"] == "active"}
    assert active == {worker.name: worker.pid for worker in workers}


def test_events_shows_a_failure_as_json(job: RingJob, killed: Kill) -> None:
    events = [row["event"] for row in job.json("events", "--area", "worker")]
    assert killed.victim.pid in [
        event["pid"] for event in events if event["kind"] == "worker.exited"
    ]
    assert all(event["kind"].startswith("worker.") for event in events)


@pytest.mark.usefixtures("killed")
def test_dashboard_and_metrics_respond(job: RingJob) -> None:
    (url,) = job.call("dashboard").out
    with urllib.request.urlopen(url, timeout=TIMEOUT) as response:
        assert response.headers.get_content_type() == "text/html"
    with urllib.request.urlopen(urljoin(url, "/metrics"), timeout=TIMEOUT) as response:
        families = list(text_string_to_metric_families(response.read().decode()))
    positive = {sample.name for family in families for sample in family.samples if sample.value > 0}
    assert positive >= {"reknit_steps_total", "reknit_worker_failures_total"}


def test_weights_are_bitwise_identical_when_the_job_is_scaled(job: RingJob) -> None:
    before = job.wait_for_ring(3)
    since = job.mark()
    for size in (4, 1, 3):
        job.call("scale", str(size))
        after = job.wait_for_ring(size)
    (survivor,) = set(before) & set(after)
    job.assert_nothing_lost(since, [survivor])


@pytest.mark.slow
def test_last_survivor_continues_when_several_workers_are_killed(job: RingJob) -> None:
    survivor, *victims = job.wait_for_ring(3)
    since = job.mark()
    step = job.kill_during_step(*victims)
    assert set(job.wait_for_ring(3)) & {survivor, *victims} == {survivor}
    assert [survivor] in map(members, job.events("world.changed", since))
    assert job.steps(since, step=step, pid=survivor.pid)
    job.assert_nothing_lost(since, [survivor])


def test_frozen_worker_is_evicted_and_restarts_when_it_wakes(job: RingJob) -> None:
    victim, *survivors = job.wait_for_ring(3)
    since = job.mark()
    os.kill(victim.pid, signal.SIGSTOP)
    try:
        assert job.wait_for_ring(2) == survivors
    finally:
        os.kill(victim.pid, signal.SIGCONT)
    assert set(job.wait_for_ring(3)) & {victim, *survivors} == set(survivors)
    assert job.wait_for_event("worker.exited", since, worker=victim.name)["expected"]
    job.assert_nothing_lost(since, survivors)


def test_ring_is_rebuilt_with_the_same_members_when_a_link_breaks(job: RingJob) -> None:
    workers = job.wait_for_ring(3)
    since = job.mark()
    with job.fault("cut", workers[1].name):
        job.wait_for_event("ring.broken", since)
    world = job.wait_for_event("world.changed", since)
    assert (members(world), world["planned"]) == (workers, False)
    assert job.wait_for_ring(3) == workers
    job.assert_nothing_lost(since, workers)


@pytest.mark.slow
def test_members_continue_when_a_joining_worker_is_killed(job: RingJob) -> None:
    *survivors, victim = job.wait_for_ring(3)
    since = job.mark()
    with job.fault("pause-sync", victim.name):
        kill(victim.pid)
        joining = job.wait_for(
            lambda: job.records("paused", since), "the replacement to sync its state"
        )[0]["pid"]
        kill(joining)
        job.wait_for_event("worker.exited", since, pid=joining)
    assert joining not in [worker.pid for worker in job.wait_for_ring(3)]
    job.assert_nothing_lost(since, survivors)


@pytest.mark.slow
def test_worker_is_restarted_when_the_script_raises(job: RingJob) -> None:
    first, victim, last = job.wait_for_ring(3)
    since = job.mark()
    with job.fault("raise", victim.name):
        failure = job.wait_for_event("worker.failed", since)
    assert (failure["worker"], failure["error_type"]) == (victim.name, "ZeroDivisionError")
    assert victim not in job.wait_for_ring(3)
    job.assert_nothing_lost(since, [first, last])


def test_flipped_bit_is_detected_and_the_worker_resyncs(job: RingJob) -> None:
    workers = job.wait_for_ring(3)
    # A flip in the only survivor of the earlier tests would cause a rollback instead.
    *others, victim = sorted(workers, key=lambda worker: psutil.Process(worker.pid).create_time())
    since = job.mark()
    job.call("debug", "chaos", "flip-bit", "--worker", victim.name)
    divergence = job.wait_for_event("worker.diverged", since)
    assert (divergence["worker"], divergence["what"]) == (victim.name, "weights")
    job.wait_for_event(
        "monitor.alert", since, alert=WORKER_DIVERGED_ALERT, subject=victim.name, state="raised"
    )
    job.wait_for_event("worker.caught_up", since, worker=victim.name)
    resynced = job.mark()
    assert job.wait_for_ring(3) == workers
    job.assert_nothing_lost(since, others, corrupted=victim)
    job.assert_bitwise_identical(resynced)


def test_training_continues_with_an_alert_when_the_disk_is_full(job: RingJob) -> None:
    workers = job.wait_for_ring(3)
    disk = Path(f"/proc/{job.launchers['n'].pid}/root{job.sandbox.directory}/disk")
    if disk.stat().st_dev == job.sandbox.directory.stat().st_dev:
        pytest.skip("mount namespaces are not available")
    since = job.mark()

    def alert_is_inactive() -> bool:
        changes = job.events("monitor.alert", alert=CHECKPOINT_FAILED_ALERT)
        return not changes or changes[-1]["state"] == "cleared"

    # The fault of an earlier test can interrupt a checkpoint, and the monitor does not raise an
    # active alert again.
    job.wait_for(alert_is_inactive, "an earlier alert to clear")

    def fill_until_a_checkpoint_fails() -> list[Json]:
        # Retention can free space after the first fill.
        with contextlib.suppress(OSError), (disk / "filler").open("ab", buffering=0) as filler:
            while True:
                filler.write(bytes(1 << 20))
        return job.events("checkpoint.failed", since)

    failure = job.wait_for(fill_until_a_checkpoint_fails, "a failed checkpoint")[0]
    assert os.strerror(errno.ENOSPC) in failure["reason"]
    job.wait_for_event("monitor.alert", since, alert=CHECKPOINT_FAILED_ALERT, state="raised")
    job.assert_nothing_lost(since, workers)
    full = job.mark()
    (disk / "filler").unlink()
    job.wait_for_event("checkpoint.committed", full)


@pytest.mark.slow
def test_worker_that_computes_wrong_gradients_is_evicted_in_its_first_step(job: RingJob) -> None:
    workers = job.wait_for_ring(3)
    since = job.mark()
    with job.fault("miscompute", "n-3"):
        job.call("scale", "4")
        assert job.wait_for_event("world.refused", since)["worker"] == "n-3"
        assert job.wait_for_event("worker.diverged", since, worker="n-3")["what"] == "gradient"
        assert job.wait_for_ring(3) == workers
    job.assert_nothing_lost(since, workers)


def test_worker_whose_script_diverges_twice_is_evicted(job: RingJob) -> None:
    """The evicted worker is not replaced, so this must be the last test that needs three
    workers.
    """
    *others, victim = job.wait_for_ring(3)
    since = job.mark()
    with job.fault("diverge", victim.name):
        assert job.wait_for_event("world.refused", since)["worker"] == victim.name
    divergences = job.events("worker.diverged", since)
    assert {(event["worker"], event["by"]) for event in divergences} == {(victim.name, "script")}
    assert job.events("worker.caught_up", since, worker=victim.name)
    assert job.wait_for_ring(2) == others
    job.assert_nothing_lost(since, others, corrupted=victim)


@pytest.mark.usefixtures("killed")
def test_ledger_verifies_after_worker_failures(job: RingJob) -> None:
    job.assert_ledger_verifies()
