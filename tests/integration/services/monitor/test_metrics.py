"""Tests that the Prometheus metrics match the event log, the exposition format and the
documentation.
"""

from __future__ import annotations

import shutil
import subprocess

import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from reknit.config.settings import MonitorSettings
from reknit.deploy.service_health import ServiceWatcher
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRestored,
    LoggedValue,
    NodeProgress,
    ProcessStateChanged,
    ReductionSelected,
    ReductionServerJoined,
    RingRecovered,
    ServerHeartbeat,
    StepsCommitted,
    WorkerExited,
    WorkerHeartbeat,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.services.monitor.metrics import Sources, broker_samples, service_samples
from reknit.services.monitor.notifications import recipients
from support.documentation import documented_metrics
from support.services.watched import MonitoredJob


def job_with_all_metrics() -> MonitoredJob:
    """Return a job whose history gives every metric a value."""
    job = MonitoredJob("w1-0", "w2-0", max_restarts=3)
    job.advance(5)
    job.publish(ProcessStateChanged(worker="w2-0", incarnation=1, node="w2", state="T stopped"))
    job.publish(WorkerExited(worker="w2-0", incarnation=1, node="w2", pid=9, code=-9))
    job.change("w1-0", reason="w2-0 died", removed=("w2-0",))
    job.publish(RingRecovered(worker="w1-0", generation=2, step=21, seconds=0.14))
    job.publish(CheckpointCommitted(checkpoint="c", step=20, path="/c", bytes=1000, seconds=0.3))
    job.publish(CheckpointFailed(checkpoint="d", reason="disk full"))
    job.publish(ReductionServerJoined(run="r1", server="s", address="h:1"))
    job.publish(ReductionSelected(run="r1", servers=("s",), reason="it is faster"))
    job.heartbeat(ServerHeartbeat(server="s", address="h:1", chunks=7))
    job.advance(2)
    return job


def scrape(job: MonitoredJob) -> str:
    senders = recipients(MonitorSettings(alert_webhook="http://x/", alert_command="true"))
    services = [{"name": "reknit-shards", "endpoints": [{"data": {"rss": 1, "cpu_seconds": 2}}]}]
    store = {"stats": {"storage": 5}, "config": {"max_storage": 9}}
    brokers = [{"name": "b", "mem": 1, "connections": 2, "slow_consumers": 0, "jetstream": store}]
    polled = [*service_samples(services), *broker_samples(brokers)]
    watcher = ServiceWatcher()
    watcher.health = {"membership": False, "monitor": True}
    sources = Sources(
        lambda: {"j": job.state}, None, watcher, senders, clock=lambda: job.now, polled=polled
    )
    return generate_latest(sources).decode()


def samples(text: str) -> dict[str, float]:
    """Parse a scrape into a mapping from the metric name and its label values to the sample
    value.
    """
    return {
        s.name + "".join(f" {v}" for k, v in sorted(s.labels.items()) if k != "job_name"): s.value
        for family in text_string_to_metric_families(text)
        for s in family.samples
    }


def test_counters_match_event_log_and_survive_monitor_restart() -> None:
    job = job_with_all_metrics()
    found = samples(scrape(job))
    assert found["reknit_steps_total"] == job.step
    assert found["reknit_samples_total"] == job.step * 8
    assert found["reknit_world_changes_total unplanned"] == 2
    assert found["reknit_worker_failures_total signal"] == 1
    assert found["reknit_recovery_duration_seconds_bucket unplanned 0.256"] == 1
    assert found["reknit_recovery_duration_seconds_bucket unplanned 0.128"] == 0
    assert found["reknit_recovery_duration_seconds_sum unplanned"] == 0.14
    assert found["reknit_alerts_raised_total worker-stuck warning"] == 1
    assert found["reknit_checkpoint_failures_total"] == 1
    assert (
        found["reknit_reduction_server_up s"],
        found["reknit_reduction_server_chunks_total s"],
    ) == (1, 7)
    job.restart_monitor()
    replayed = samples(scrape(job))
    for name, value in found.items():
        if name.split()[0].endswith(("_total", "_bucket", "_sum")) and "reduction" not in name:
            assert replayed[name] == value


def test_steps_are_counted_once_per_commit_and_again_after_restore() -> None:
    job = MonitoredJob("w1-0", "w2-0")

    def commit(first: int, last: int, generation: int = 1) -> None:
        times = {3: last + 1 - first}
        owners = split(4, job.workers)
        event = StepsCommitted(
            run="r1",
            first=first,
            last=last,
            generation=generation,
            ranges=owners,
            slots=4,
            times=times,
            seconds=0.1,
        )
        job.publish(event)

    commit(0, 9)
    commit(5, 14, 1)
    commit(5, 14, 1)
    found = samples(scrape(job))
    assert (found["reknit_steps_total"], found["reknit_samples_total"]) == (15, 120)
    assert found["reknit_step_duration_seconds_count"] == 10, (
        "step times of overlapping records cannot be attributed and must be skipped"
    )
    job.publish(CheckpointRestored(run="r1", checkpoint="c", step=10, worker="w1-0", generation=2))
    commit(10, 14, 2)
    assert samples(scrape(job))["reknit_steps_total"] == 20


def test_goodput_and_lost_seconds_end_at_the_latest_heartbeat() -> None:
    job = MonitoredJob("w1-0", "w2-0", mode="ring")
    job.advance(5)
    job.change("w1-0", reason="w2-0 died", removed=("w2-0",))
    job.advance(3, commit=False)
    found, report = samples(scrape(job)), job.state.report()
    lost = sum(value for name, value in found.items() if name.startswith("reknit_lost_seconds "))
    assert 0 < lost < report["wall_seconds"]
    assert found["reknit_goodput_ratio"] == pytest.approx(1 - lost / report["wall_seconds"])
    job.tick(1000)
    assert samples(scrape(job))["reknit_goodput_ratio"] == found["reknit_goodput_ratio"]


def test_goodput_is_omitted_after_the_event_log_was_lost() -> None:
    job = MonitoredJob("w1-0", mode="ring")
    job.advance(5)
    assert "reknit_goodput_ratio" in samples(scrape(job))
    job.state.status.timeline.has_lost_events = True
    assert not [
        name
        for name in samples(scrape(job))
        if name.startswith(("reknit_goodput", "reknit_lost_seconds"))
    ]


def test_unknown_lost_seconds_are_omitted() -> None:
    job = MonitoredJob("w1-0", mode="restart")
    job.advance(5, commit=False)
    found = samples(scrape(job))
    assert found["reknit_goodput_is_upper_bound"] == 1
    assert "reknit_lost_seconds detection" in found
    assert "reknit_lost_seconds repeated_steps" not in found


def test_histogram_buckets_are_cumulative() -> None:
    job = MonitoredJob("a")
    times = {0: 1, 7: 4, 99: 1}
    job.publish(
        StepsCommitted(run="r1", first=0, last=5, generation=1, ranges=(), slots=4, times=times)
    )
    found = samples(scrape(job))
    buckets = {
        name.split()[1]: found[name] for name in found if "step_duration_seconds_bucket" in name
    }
    assert (buckets["0.001"], buckets["0.064"], buckets["0.128"], buckets["+Inf"]) == (1, 1, 5, 6)
    assert list(buckets.values()) == sorted(buckets.values())


def test_process_stats_are_summed_and_foreign_services_ignored() -> None:
    one = {
        "name": "reknit-shards",
        "metadata": {"node": "h"},
        "endpoints": [{"data": {"rss": 5, "cpu_seconds": 1.5}}],
    }
    found = service_samples([one, one, {"name": "other"}, {"name": "x", "endpoints": []}])
    assert list(found) == [
        ("process_resident_memory_bytes", 10, "", "shards", "h"),
        ("process_cpu_seconds", 3.0, "", "shards", "h"),
    ]


def test_documented_metrics_match_scraped_metrics() -> None:
    ring, restart = job_with_all_metrics(), job_with_all_metrics()
    progress = NodeProgress(5, 0.1, 4, 20.0, {"accuracy": LoggedValue(0.5)})
    restart.state.status.mode, restart.state.status.restart.reported = "restart", progress
    found = [
        family for job in (ring, restart) for family in text_string_to_metric_families(scrape(job))
    ]
    families = {f.name + ("_total" if f.type == "counter" else "") for f in found}
    assert documented_metrics() == families


def test_series_count_does_not_grow_with_worker_failures() -> None:
    job = job_with_all_metrics()
    before = samples(scrape(job)).keys()
    for incarnation in range(2, 6):
        job.incarnations["w1-0"] = incarnation
        job.change("w1-0", reason="again", removed=("w1-0",))
        job.advance(1)
        job.publish(
            WorkerExited(
                worker="w1-0", incarnation=incarnation, node="w1", pid=incarnation, code=-9
            )
        )
    states = {
        name
        for name in samples(scrape(job)).keys() - before
        if not name.startswith("reknit_alerts")
    }
    assert all(name.startswith("reknit_workers ") for name in states)


def test_series_count_is_linear_in_worker_count() -> None:
    names = [f"w{i}-0" for i in range(1000)]
    job = MonitoredJob(*names)
    job.heartbeat(
        *(
            WorkerHeartbeat(worker=w, incarnation=1, generation=1, step=1, committed=1)
            for w in names
        )
    )
    assert len(samples(scrape(job))) < 6 * len(names)


def test_promtool_accepts_metrics() -> None:
    program = shutil.which("promtool")
    if program is None:
        pytest.skip("promtool is not installed (apt install prometheus)")
    exposition = scrape(job_with_all_metrics())
    found = subprocess.run(
        [program, "check", "metrics"], input=exposition, capture_output=True, text=True, check=False
    )
    assert (found.returncode, found.stdout + found.stderr) == (0, "")


def test_health_of_each_service_is_exported() -> None:
    found = samples(scrape(MonitoredJob("a")))
    assert found["reknit_service_up membership"] == 0
    assert found["reknit_service_up monitor"] == 1
