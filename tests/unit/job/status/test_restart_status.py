"""Tests for the output of `reknit status` in restart mode."""

from __future__ import annotations

from reknit.cli import status_lines
from reknit.events import (
    Alert,
    Event,
    JobFinished,
    JobSubmitted,
    Member,
    WorkerFailed,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.status.model import Status
from reknit.job.status.report import StatusReport
from reknit.job.status.reporting import report

ERROR = "rank 1 on a was killed"


def attempt(number: int) -> list[Event]:
    members = tuple(
        Member(worker=f"a-{i}", incarnation=number, node="a", pid=10 + i, address="h:1")
        for i in range(2)
    )
    world = WorldChanged(
        generation=number,
        run="r",
        mode="restart",
        status="running",
        members=members,
        reason="",
        restarts=number - 1,
    )
    return [
        *(WorkerStarted(worker=m.worker, incarnation=number, node="a", pid=m.pid) for m in members),
        world,
    ]


def after_restart(*later: Event) -> StatusReport:
    status = Status("j")
    for event in (
        JobSubmitted(run="r", script="train.py", mode="restart"),
        *attempt(1),
        WorkerFailed(worker="a-1", incarnation=1, error=ERROR, traceback="", rank=1),
        Alert(
            alert="worker-failed", subject="a-1", severity="warning", state="raised", reason=ERROR
        ),
        *attempt(2),
        *later,
    ):
        status.apply(event, 0.0)
    return report(status)


def test_status_shows_ranks() -> None:
    status_report = after_restart()
    rows = status_lines.workers(status_report)
    assert [(row["worker"], row["rank"], row["note"]) for row in rows] == [
        ("a-0", 0, ""),
        ("a-1", 1, ""),
    ]
    assert "2 ranks" in dict(status_lines.summary_lines(status_report))["members"]
    assert len(status_lines.alerts(status_report)) == 1


def test_status_shows_failure_only_as_history_when_job_has_completed() -> None:
    status_report = after_restart(JobFinished(run="r", outcome="completed", reason=""))
    lines = dict(status_lines.summary_lines(status_report))
    assert list(lines) == ["job", "state", "mode", "restarts", "steps", "members"]
    assert lines["restarts"].startswith("1 ")
    assert ERROR in lines["restarts"]
    assert status_lines.alerts(status_report) == []


def test_status_keeps_alert_when_job_has_failed() -> None:
    assert (
        len(
            status_lines.alerts(after_restart(JobFinished(run="r", outcome="failed", reason=ERROR)))
        )
        == 1
    )
