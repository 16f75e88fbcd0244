"""Tests for the declaration, reporting and grouping of alerts."""

from __future__ import annotations

from reknit.events import Alert, JobSubmitted
from reknit.job.status.alerts import AlertType, group_alerts
from reknit.job.status.model import Status
from reknit.job.status.reporting import report
from reknit.services.monitor.rules import RULES
from support.services.history import member, world
from support.status import after_event


def raised(alert: str, subject: str, *, number: int = 1, state: str = "raised") -> Alert:
    return Alert(
        alert=alert,
        subject=subject,
        state=state,
        severity="warning",
        reason=f"{subject}!",
        number=number,
    )


def job(*events: Alert) -> Status:
    status = Status("j")
    for at, event in enumerate(
        (JobSubmitted(run="r", script="t.py"), world(1, member("a")), *events)
    ):
        status.apply(event, 0.0, wall=1000.0 + at)
    return status


def test_alert_type_belongs_to_exactly_one_rule() -> None:
    assert sorted(alert.name for rule in RULES for alert in rule.alerts) == sorted(
        AlertType.__members__
    )


def test_alert_type_has_a_unique_name_and_variant() -> None:
    assert len({(alert.value.name, alert.value.variant) for alert in AlertType}) == len(
        AlertType.__members__
    )


def test_report_includes_alert_start() -> None:
    status = job(raised("straggler", "a"))
    (alert,) = report(status).alerts
    assert alert.since == 1002.0
    assert report(after_event(status, raised("straggler", "a", state="cleared"), 0.0)).alerts == []


def test_alerts_of_same_type_are_grouped() -> None:
    lost = [raised("worker-lost", f"n-{i}") for i in range(7)]
    one, other = group_alerts([lost[0], raised("straggler", "a"), *lost[1:]])
    assert (one.alert, one.reason) == (
        "worker-lost",
        "n-0! (and 6 more: n-1, n-2, n-3, n-4 and 2 more)",
    )
    assert (other.alert, other.reason) == ("straggler", "a!")
