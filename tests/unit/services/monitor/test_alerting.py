"""Tests for the alert lifecycle: numbering, flap damping and deduplication across monitor
restarts.
"""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reknit.events import Alert, ProcessStateChanged, WorkerCaughtUp, WorkerExited
from reknit.job.status.alerts import AlertType
from reknit.job.status.model import Status
from reknit.job.status.reporting import report
from reknit.services.monitor.alerting import AlertTimers, Finding
from support.services.history import random_history
from support.services.watched import MonitoredJob, fresh


def stuck(state: str, worker: str = "w2-0") -> ProcessStateChanged:
    return ProcessStateChanged(worker=worker, incarnation=1, node="w2", state=state)


def test_alert_number_increments_per_incident() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    for _ in range(2):
        job.publish(stuck("T stopped"), stuck("R running"))
        job.tick(1)
    alerts = job.events(Alert)
    assert [(a.state, a.number) for a in alerts] == [
        ("raised", 1),
        ("cleared", 1),
        ("raised", 2),
        ("cleared", 2),
    ]
    assert job.published[0].id == "alert/j/worker-stuck/w2-0/1/raised"


@pytest.mark.slow
def test_persistent_condition_is_raised_and_cleared_once() -> None:
    job = MonitoredJob("w1-0", "w2-0", checkpoint_every_seconds=86400.0)
    job.advance(5)
    job.publish(stuck("T stopped"))
    job.advance(600, steps=1)
    job.publish(stuck("R running"))
    assert [(a.alert, a.state) for a in job.events(Alert)] == [
        ("worker-stuck", "raised"),
        ("worker-stuck", "cleared"),
    ]


def test_flapping_condition_is_damped() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    for _ in range(100):
        job.publish(stuck("T stopped"))
        job.advance(1)
        job.publish(stuck("R running"))
        job.advance(1)
    assert len(job.events(Alert)) < 12
    job.advance(320)
    assert job.events(Alert)[-1].state == "cleared"


def test_alert_is_not_duplicated_when_monitor_restarts() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(12)
    job.publish(stuck("T stopped"))
    job.restart_monitor()
    job.advance(5)
    job.restart_monitor()
    job.publish(stuck("R running"))
    job.restart_monitor()
    job.advance(5)
    assert [(a.state, a.number) for a in job.events(Alert)] == [("raised", 1), ("cleared", 1)]


def test_heartbeat_based_alert_survives_monitor_restart() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(15)
    job.advance(15, compute_seconds={"w2-0": 0.5})
    for _ in range(3):
        job.restart_monitor()
        job.advance(25, compute_seconds={"w2-0": 0.5})
    assert job.alert_log() == [("straggler", "w2-0", "raised")]
    job.restart_monitor()
    job.advance(25)
    assert job.alert_log()[1:] == [("straggler", "w2-0", "cleared")]


def test_unpublished_alert_is_retried_with_same_id() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.lose = True
    job.publish(stuck("T stopped"))
    assert job.events(Alert) == []
    job.restart_monitor()
    job.lose = False
    job.tick(3)
    assert [a.state for a in job.events(Alert)] == ["raised"]
    assert len({out.id for out in job.published}) == 1


def test_notifications_are_not_sent_during_replay() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.publish(stuck("T stopped"))
    assert [(n.alert.alert, n.id) for n in job.done] == [
        ("worker-stuck", "alert/j/worker-stuck/w2-0/1/raised")
    ]
    job.restart_monitor()
    job.tick(5)
    assert len(job.done) == 1


@given(seed=st.integers(0, 2**32))
@settings(max_examples=15, deadline=None)
@pytest.mark.slow
def test_random_histories_give_paired_alerts_and_replay_to_same_status(seed: int) -> None:
    rng = random.Random(seed)
    job = MonitoredJob("x-0")
    job.state, job.log = fresh(), []
    for event in random_history(seed).events:
        job.publish(event)
        if isinstance(event, WorkerCaughtUp) and rng.random() < 0.3:
            job.publish(
                WorkerExited(worker=event.worker, incarnation=event.incarnation, node="n", pid=1)
            )
        job.tick(0.5)
        if rng.random() < 0.1:
            job.restart_monitor()
    job.tick(40)
    open_now: dict[tuple[str, str], int] = {}
    for alert in job.events(Alert):
        key = (alert.alert, alert.subject)
        if alert.state == "raised":
            assert key not in open_now
            open_now[key] = alert.number
        else:
            assert open_now.pop(key) == alert.number
    assert set(open_now) == set(job.state.status.alerts)
    # The run completed, so no alert other than job-failed may remain open.
    assert {alert for alert, _ in open_now} <= {"job-failed"}, open_now
    replayed = job.replayed(fresh()).status
    assert report(replayed) == report(job.state.status)
    assert replayed.alert_numbers == job.state.status.alert_numbers


def test_variant_supersedes_earlier_variant_until_it_clears() -> None:
    slow = Finding(AlertType.STRAGGLER, "w", "slow")
    worse = Finding(AlertType.STRAGGLER_WORSENING, "w", "slower", hold=2.0)
    timers, status, published = AlertTimers(), Status("j"), []
    for now, findings in enumerate([[slow], *[[worse, slow]] * 4, [slow], [slow], []]):
        publications = timers.reconcile(status, findings, (), now)
        for publication in publications:
            alert = publication.event
            assert isinstance(alert, Alert)
            status.apply(alert, now)
            published.append((now, alert.variant, alert.state, alert.number))
    assert published == [
        (0, "", "raised", 1),
        (3, "", "cleared", 1),
        (3, "worsening", "raised", 2),
        (5, "worsening", "cleared", 2),
        (6, "", "raised", 3),
    ]


def test_alert_is_cleared_when_its_name_is_unknown() -> None:
    alert = Alert(
        alert="removed-rule",
        subject="j",
        state="raised",
        severity="warning",
        reason="old",
        number=1,
    )
    status = Status("j")
    status.apply(alert)
    (publication,) = AlertTimers().reconcile(status, [], (), 1.0)
    assert publication.id == "alert/j/removed-rule/j/1/cleared"


def test_retried_publication_does_not_count_as_a_flap() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.lose = True
    job.publish(stuck("T stopped"))
    job.advance(10)
    job.lose = False
    job.advance(3)
    assert len(job.published) > 3
    job.publish(stuck("R running"))
    assert [alert.state for alert in job.events(Alert)] == ["raised", "cleared"]
