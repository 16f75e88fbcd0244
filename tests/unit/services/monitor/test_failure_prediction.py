"""Tests for failure prediction: timely alerts, the configured remediation and the absence of false
positives.
"""

from __future__ import annotations

import random
from typing import Any

import pytest

from reknit.events import DrainRequested, Evidence, NodeQuarantined
from support.services.watched import MonitoredJob

MIB = 1 << 20


def leak(job: MonitoredJob, worker: str, rate: int, seconds: int) -> None:
    """Simulate a worker that leaks `rate` MiB per second, reducing the free memory of its node."""
    for second in range(seconds):
        job.free -= rate * MIB
        job.advance(1, rss={worker: (500 + rate * second) * MIB})


@pytest.mark.parametrize(
    ("spec", "remedy", "expected"),
    [
        ({}, "replace", "reknit drain w2-0 --replace"),
        ({"predict_failures": "act"}, "replace", "the worker will be replaced automatically"),
    ],
)
def test_remediation_depends_on_job_settings(
    spec: dict[str, Any], remedy: str, expected: str
) -> None:
    job = MonitoredJob("w1-0", "w2-0", **spec)
    job.free = 3000 * MIB
    leak(job, "w2-0", 10, 120)
    alert = job.alert("memory-low")
    assert (alert.remedy, alert.suggestion) == (remedy, expected)
    assert alert.target == ("w2-0" if remedy else "")


@pytest.mark.parametrize("rate", [20, 50, 100])
def test_fast_leak_is_detected_before_memory_runs_out(rate: int) -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(10)
    job.free = 4000 * MIB
    while not job.alert_log():
        leak(job, "w2-0", rate, 1) if job.now < 111 else _continue_leak(job, "w2-0", rate)
        assert job.free > 0
    left = job.free / MIB / rate
    assert left > 20, "too little time is left to start a replacement worker"


def _continue_leak(job: MonitoredJob, worker: str, rate: int) -> None:
    used = 4000 * MIB - job.free
    job.free -= rate * MIB
    job.advance(1, rss={worker: 500 * MIB + used})


def test_cache_warmup_and_noise_are_not_reported_as_leak() -> None:
    rng = random.Random(7)
    job = MonitoredJob("w1-0", "w2-0")
    for second in range(400):
        filled = min(20 * second, 800)
        job.free = (4000 - filled) * MIB
        job.advance(1, rss={w: (500 + filled // 2 + rng.randrange(60)) * MIB for w in job.workers})
    assert job.alert_log() == []


def test_memory_growth_during_sync_is_ignored() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    for second in range(60):
        job.free = (4000 - 50 * second) * MIB
        job.advance(
            1, rss={"w2-0": 50 * second * MIB}, current={"w2-0": False}, phase={"w2-0": "sync"}
        )
    assert [a for a in job.alert_log() if a[0] == "memory-low"] == []


def test_node_with_filling_disk_is_drained_unless_all_disks_fill() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    for second in range(120):
        job.disks = {"w1": 50_000 * MIB, "w2": (20_000 - 40 * second) * MIB}
        job.advance(1)
    alert = job.alert("state-directory-failing")
    assert (alert.subject, alert.remedy, alert.target) == ("w2", "drain", "w2")
    assert "2400 MiB per minute" in alert.reason
    same = MonitoredJob("w1-0", "w2-0")
    for second in range(120):
        same.disks = dict.fromkeys(("w1", "w2"), (20_000 - 40 * second) * MIB)
        same.advance(1)
    assert {a[1] for a in same.alert_log()} == {"w1", "w2"}
    assert same.alert("state-directory-failing").remedy == ""


@pytest.mark.parametrize("initial_free", [0, MIB])
def test_disk_without_free_space_raises_and_keeps_its_alert(initial_free: int) -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.disks = {"w2": initial_free}  # The free space of w1 is unknown.
    job.advance(30)
    job.disks = {"w2": 0}
    job.advance(60)
    assert job.alert_log() == [("state-directory-failing", "w2", "raised")]


def test_nodes_with_a_failing_state_directory_share_one_alert() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.state_directory_problems = dict.fromkeys(("w1", "w2"), "Disk quota exceeded")
    job.advance(5)
    alert = job.alert("state-directory-failing")
    assert all(word in alert.reason for word in ("w1", "w2", "Disk quota exceeded"))
    assert alert.remedy == ""
    assert len(job.alert_log()) == 1


def test_node_under_memory_pressure_is_drained_when_enough_nodes_remain() -> None:
    for least, remedy in ((1, "drain"), (2, "")):
        job = MonitoredJob("w1-0", "w2-0", min_nodes=least)
        job.advance(10)
        job.pressure = {"w2": 0.4}
        job.advance(20)
        alert = job.alert("memory-low")
        assert (alert.subject, alert.remedy) == ("w2", remedy)


def slow_down(job: MonitoredJob, worker: str, seconds: int) -> None:
    for second in range(seconds):
        job.advance(1, compute_seconds={worker: 0.1 + second * 0.003})


def test_worsening_straggler_is_replaced_and_then_its_node_is_drained() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0", predict_failures="act")
    # This replacement is unrelated to the worker's speed.
    job.publish(DrainRequested(target="w2-0", replace=True, alert="memory-low/w2-0/1"))
    slow_down(job, "w2-0", 120)
    alert = job.alert("straggler")
    assert (alert.remedy, alert.target) == ("replace", "w2-0")
    job.publish(DrainRequested(target="w2-0", replace=True, alert=alert.incident))
    job.advance(30)
    slow_down(job, "w2-0", 120)
    alert = job.alert("straggler")
    assert (alert.variant, alert.remedy, alert.target) == ("worsening", "drain", "w2")


def test_steady_straggler_is_not_reported_as_worsening() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(240, compute_seconds={"w2-0": 0.25})
    assert [a for a, _, _ in job.alert_log()] == ["straggler"]
    assert job.alert("straggler").variant == ""


def break_link(job: MonitoredJob, worker: str, observer: str) -> None:
    """Simulate a broken connection, after which the ring is rebuilt with the same workers."""
    evidence = Evidence(about=worker, source="ring", observer=observer, detail="reset")
    job.change(*job.workers, evidence=(evidence,))
    job.advance(5)


@pytest.mark.slow
def test_node_with_repeated_link_errors_is_drained() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    break_link(job, "w1-0", "w2-0")
    break_link(job, "w2-0", "w3-0")
    assert [a for a in job.alert_log() if a[0] == "link-errors"] == []
    break_link(job, "w2-0", "w1-0")
    alert = job.alert("link-errors")
    assert (alert.subject, alert.remedy) == ("w2", "drain")
    job.advance(700)
    assert job.alert_log()[-1] == ("link-errors", "w2", "cleared")


def test_link_errors_have_no_remediation_with_only_two_nodes() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    for _ in range(3):
        break_link(job, "w1-0", "w2-0")
    assert job.alert("link-errors").remedy == ""


def test_flapping_node_is_drained() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    for seconds in (5.0, 10.0, 20.0):
        until = job.now + seconds
        job.publish(
            NodeQuarantined(
                node="w2", run="r1", cause="flapping", until=until, seconds=seconds, count=6
            )
        )
        job.advance(2)
    alert = job.alert("node-quarantined")
    assert (alert.subject, alert.remedy, alert.target) == ("w2", "drain", "w2")


@pytest.mark.slow
def test_no_predictive_alerts_under_normal_noise() -> None:
    """Four workers share their CPUs with other processes, so compute time, memory and disk usage
    fluctuate.
    """
    rng = random.Random(1)
    job = MonitoredJob("w1-0", "w2-0", "w3-0", "w4-0", checkpoint_every_seconds=86400.0)
    for _ in range(600):
        job.free = (4000 + rng.randrange(400)) * MIB
        job.disks = {node: (5000 - rng.randrange(300)) * MIB for node in ("w1", "w2", "w3", "w4")}
        busy = {w: 0.05 * rng.uniform(0.8, 1.8) for w in job.workers}
        job.advance(
            1, compute_seconds=busy, rss={w: (500 + rng.randrange(100)) * MIB for w in job.workers}
        )
    assert job.alert_log() == []


@pytest.mark.parametrize(("incarnation", "keeps_trend"), [(1, True), (2, False)])
def test_membership_change_resets_memory_trend_of_restarted_worker(
    incarnation: int, keeps_trend: bool
) -> None:
    """The membership change reveals a restart if the monitor has missed the worker's events."""
    job = MonitoredJob("w1-0")
    job.advance(1)
    job.incarnations["w1-0"] = incarnation
    job.change("w1-0")
    assert bool(job.state.memory) == keeps_trend
