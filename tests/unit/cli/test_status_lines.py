"""Tests for the tables of `reknit status`."""

from __future__ import annotations

from reknit.cli import status_lines
from reknit.events import ProcessStateChanged
from reknit.job.status.report import HostReport
from reknit.job.status.reporting import report
from support.services.watched import MonitoredJob


def test_alerts_of_one_kind_share_a_row() -> None:
    job = MonitoredJob(*(f"w{i}-0" for i in range(6)))
    job.publish(
        *(
            ProcessStateChanged(worker=w, incarnation=1, node="n", state="T stopped")
            for w in job.workers
        )
    )
    (row,) = (
        row
        for row in status_lines.alerts(report(job.state.status))
        if row["alert"] == "worker-stuck"
    )
    assert (row["severity"], row["about"]) == ("warning", "w0-0, w1-0, w2-0 and 3 more")


def test_host_with_one_worker_uses_the_singular() -> None:
    assert status_lines._describe_host(HostReport("a", 1, [])) == "a (1 worker)"
