"""Tests for silencing alerts and for grouping alerts of the same type."""

from __future__ import annotations

import pytest

from reknit._utils.errors import UsageError
from reknit.events import Alert, AlertSilenced, JobSubmitted
from reknit.job.status import requests
from reknit.job.status.alerts import AlertType, group_alerts, silenced_until
from reknit.job.status.json_report import report
from reknit.job.status.reducer import apply_event
from reknit.job.status.status import Status
from reknit.services.monitor.decide import ALL_RULES
from support.services.history import member, world


def raised(alert: str, subject: str, *, number: int = 1, state: str = "raised") -> Alert:
    return Alert(
        alert=alert,
        subject=subject,
        state=state,
        severity="warning",
        reason=f"{subject}!",
        number=number,
    )


def job(*events: Alert | AlertSilenced) -> Status:
    status = Status("j")
    for at, event in enumerate(
        (JobSubmitted(run="r", script="t.py"), world(1, member("a")), *events)
    ):
        status = apply_event(status, event, 0.0, wall=1000.0 + at)
    return status


def test_alert_can_be_silenced_by_name_subject_or_node() -> None:
    node = job().workers["a"].node
    for name, about, unsilenced in (
        ("straggler", "", "b"),
        ("straggler", "a", "b"),
        ("straggler", node, "b"),
        ("all", "a", "b"),
        ("all", "", ""),
    ):
        status = job(requests.silence(name, about, seconds=60, now=500.0))
        assert silenced_until(status, "straggler", "a") == 560.0
        assert silenced_until(status, "straggler", "b") == (0.0 if about and unsilenced else 560.0)
        assert silenced_until(status, "worker-lost", "a") == (560.0 if name == "all" else 0.0)


def test_latest_silence_applies_and_persists_across_runs() -> None:
    started, ended = (requests.silence("straggler", seconds=s, now=500.0) for s in (60, 0))
    assert silenced_until(job(started, ended), "straggler", "a") == 500.0
    again = apply_event(
        apply_event(job(started), JobSubmitted(run="r2", script="t.py"), 1.0),
        world(9, member("a"), run="r2"),
        1.0,
    )
    assert silenced_until(again, "straggler", "a") == 560.0


def test_unknown_alert_name_is_rejected_with_suggestion() -> None:
    with pytest.raises(UsageError, match="unknown alert 'stragler'") as raised_error:
        requests.silence("stragler", seconds=60, now=0.0)
    assert "did you mean 'straggler'?" in raised_error.value.hint


def test_alert_type_belongs_to_exactly_one_rule() -> None:
    assert sorted(alert.name for rule in ALL_RULES for alert in rule.alerts) == sorted(
        AlertType.__members__
    )


def test_alert_type_has_a_unique_name_and_variant() -> None:
    assert len({(alert.value.name, alert.value.variant) for alert in AlertType}) == len(
        AlertType.__members__
    )


def test_report_includes_alert_start_and_silence_end() -> None:
    status = job(
        raised("straggler", "a"),
        requests.silence("straggler", seconds=60, now=500.0, reason="known"),
    )
    (alert,) = report(status)["alerts"]
    assert (alert["since"], alert["silenced_until"]) == (1002.0, 560.0)
    (silence,) = report(status)["silences"]
    assert silence == {
        "alert": "straggler",
        "subject": "",
        "until": 560.0,
        "seconds": 60,
        "reason": "known",
    }
    assert (
        report(apply_event(status, raised("straggler", "a", state="cleared"), 0.0))["alerts"] == []
    )


def test_alerts_of_same_type_are_grouped() -> None:
    lost = [raised("worker-lost", f"n-{i}") for i in range(7)]
    one, other = group_alerts([lost[0], raised("straggler", "a"), *lost[1:]])
    assert (one.alert, len(one.subjects), one.reason) == (
        "worker-lost",
        7,
        "n-0! (and 6 more: n-1, n-2, n-3, n-4 and 2 more)",
    )
    assert (other.alert, other.reason) == ("straggler", "a!")
