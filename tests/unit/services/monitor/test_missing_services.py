"""Tests for the alerts and the state of a job while a service is missing."""

from __future__ import annotations

import pytest

from reknit.deploy.control_plane import warn_if_unmonitored
from reknit.deploy.service_health import MAX_FAILED_CHECKS, SERVICES, ServiceWatcher
from reknit.events import JobFinished, WorkerExited, WorkerStarted
from reknit.services.monitor.dashboard.snapshot import snapshot
from reknit.services.monitor.rules.failures import REMOVAL_SECONDS
from support.services.watched import MonitoredJob

ALL_UP = dict.fromkeys(SERVICES, True)
ONE_DOWN = ALL_UP | {"membership": False}
NO_BROKER: dict[str, bool] = {}
SHORT_ABSENCE = [ONE_DOWN] * (MAX_FAILED_CHECKS - 1)
RAISED = ("service-missing", "membership", "raised")
CLEARED = ("service-missing", "membership", "cleared")


def watch(job: MonitoredJob, *checks: dict[str, bool]) -> None:
    watcher = ServiceWatcher()
    for replies in checks:
        watcher.record(replies)
        job.state.status.services = watcher.health
        job.advance(1)


def test_missing_service_is_reported_once_until_it_returns() -> None:
    job = MonitoredJob("a")
    watch(job, ALL_UP, *SHORT_ABSENCE, ONE_DOWN)
    page = snapshot(job.state, job.now)
    assert page["services"] == ONE_DOWN
    assert (page["state"], page["reason"]) == ("degraded", "the membership service is missing")

    job.restart_monitor()
    watch(job, *SHORT_ABSENCE, ONE_DOWN, NO_BROKER, ONE_DOWN)
    assert job.alert_log() == [RAISED]

    watch(job, ALL_UP)
    assert job.alert_log() == [RAISED, CLEARED]
    assert job.state.status.state == "running"


@pytest.mark.parametrize("interruption", [ALL_UP, NO_BROKER])
def test_short_absences_raise_no_alert(interruption: dict[str, bool]) -> None:
    job = MonitoredJob("a")
    watch(job, *SHORT_ABSENCE, *[interruption] * MAX_FAILED_CHECKS, *SHORT_ABSENCE)
    assert job.alert_log() == []
    assert job.state.status.state == "running"


@pytest.mark.parametrize(
    ("health", "expected"),
    [(ONE_DOWN, []), (NO_BROKER, []), (ONE_DOWN | {"monitor": False}, ["membership", "monitor"])],
)
def test_launcher_warns_only_if_monitor_cannot_alert(
    health: dict[str, bool], expected: list[str]
) -> None:
    warnings: list[str] = []
    warn_if_unmonitored(health, lambda message, **_: warnings.append(message))
    assert [warning.split()[1] for warning in warnings] == expected


def test_finished_job_needs_no_services() -> None:
    job = MonitoredJob("a")
    job.publish(JobFinished("r1", "completed"))
    watch(job, *SHORT_ABSENCE, ONE_DOWN)
    assert job.alert_log() == []
    assert snapshot(job.state, job.now)["services"] == {}


def test_dead_worker_raises_alert_without_membership_change() -> None:
    job = MonitoredJob("a", "b")
    job.publish(WorkerExited("b", 1, "n", 1, code=-9), WorkerStarted("b", 2, "n", 2))
    job.advance(REMOVAL_SECONDS + 1, silent=("b",), steps=0)
    assert job.alert_log() == [("worker-lost", "b", "raised")]

    job.incarnations["b"] = 2
    job.change("a", "b", removed=("b",), added=("b",))
    assert job.alert_log()[1:] == [("worker-lost", "b", "cleared")]


@pytest.mark.parametrize(("code", "state"), [(-9, "paused"), (0, "finishing")])
def test_job_without_live_workers_is_not_running(code: int, state: str) -> None:
    job = MonitoredJob("a", "b")
    job.publish(WorkerExited("a", 1, "n", 1, expected=True))
    assert job.state.status.state == "running"
    job.publish(WorkerExited("b", 1, "n", 1, code=code, expected=code == 0))
    assert job.state.status.state == state
