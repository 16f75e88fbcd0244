"""Commands that follow the stored history of a job whose broker they cannot use."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from harness.sandbox import Sandbox
from harness.waiting import until
from reknit.checkpoint.history_files import HistoryFiles
from reknit.events import Alert, JobFinished
from reknit.job.run.terms import LauncherLease
from reknit.security.shared_secret import derive
from reknit.services.monitor.history_export import export
from support.services.watched import MonitoredJob

SECRET = "5f0c7d1e9a3b48c6b2e1d4f7a8c90b36"


def renew_lease(root: Path, renewals: int) -> None:
    lease = LauncherLease(node="a", renewals=renewals, state="running", broker="")
    path = root / "j" / "run-records" / "leases" / "00000001-a"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(msgspec.json.encode(lease))


@pytest.mark.slow
def test_followers_print_each_line_and_alert_once_until_the_job_ends(sandbox: Sandbox) -> None:
    root = sandbox.directory / "shared"
    files = HistoryFiles(str(root), "j", [derive(SECRET, "j", "job")])
    job = MonitoredJob("a", keeps_history=True, term=1)
    renewals = iter(range(10**9))

    def store(output: str) -> None:
        job.state.output = {"a": output}
        files.store(1, export(job.state, job.now))

    def wait_for(text: str, lines: list[str]) -> None:
        def is_shown() -> bool:
            renew_lease(root, next(renewals))
            return any(text in line for line in lines)

        until(is_shown, text, every=0.2)

    job.publish(Alert("test", "a", "raised", "info", "first alert", number=1))
    store("one\ntwo\n")
    renew_lease(root, next(renewals))
    flags = "--follow", "--job=j", f"--checkpoint-dir={root}"
    logs = sandbox.start("logs", "a", "-n1", *flags, variables={"REKNIT_SECRET": SECRET})
    alerts = sandbox.start("alerts", *flags, variables={"REKNIT_SECRET": SECRET})
    wait_for("two", logs.out)
    wait_for("first alert", alerts.out)
    store("two\nthree\n")
    wait_for("three", logs.out)
    job.publish(Alert("test", "b", "raised", "info", "second alert", number=1))
    job.publish(JobFinished("r1", "completed"))
    store("three\nfour\n")

    assert logs.wait() == alerts.wait() == 0
    assert logs.out == ["two", "three", "four"]
    raised = [line.partition("): ")[2] for line in alerts.out if "raised" in line]
    assert raised == ["first alert", "second alert"]
