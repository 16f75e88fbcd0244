"""A client floods the broker with invalid messages while the monitor is frozen and workers die."""

from __future__ import annotations

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from harness.control_plane import flood_broker
from harness.processes import send_signal, service_process
from harness.sandbox import Sandbox
from harness.step_log import StepLog
from harness.waiting import TIMEOUT, until
from support.runs.step_notes import SCRIPT, assert_matches_baseline, wait_until_training_together


def test_no_event_is_lost_when_the_broker_is_flooded(sandbox: Sandbox) -> None:
    notes = StepLog(sandbox.directory)
    sandbox.script("train.py", SCRIPT)
    flags = ("--ring", "--job=t", "--node=n", "--nproc-per-node=3")
    run = sandbox.start("run", *flags, "train.py", ".", "0.2", "100000", "-1")
    wait_until_training_together(notes, 3)
    pids = {step.worker: step.pid for step in notes.read()}

    def events(kind: str) -> list[dict[str, Any]]:
        return [row["event"] for row in sandbox.json("events") if row["event"]["kind"] == kind]

    monitor = sandbox.pids(service_process("monitor"))
    send_signal(signal.SIGSTOP, *monitor)
    with ThreadPoolExecutor() as executor:
        flooding = executor.submit(asyncio.run, flood_broker(sandbox.home, "t", "n-0", 50_000))
        send_signal(signal.SIGKILL, pids["n-1"])
        until(
            lambda: any(s.slots and s.pid not in pids.values() for s in notes.read()),
            "a replacement",
            TIMEOUT,
            0.1,
        )
        flooding.result()
    send_signal(signal.SIGCONT, *monitor)
    assert [world["removed"] for world in events("world.changed") if world["removed"]] == [["n-1"]]

    # A monitor that is still catching up raises no alert for a failure that is over, so the test
    # repeats the failure.
    def monitor_reports_a_failure() -> bool:
        send_signal(
            signal.SIGKILL, max((s.time, s.pid) for s in notes.read() if s.worker == "n-0")[1]
        )
        wait_until_training_together(notes, 3)
        return any(
            (alert["alert"], alert["subject"]) == ("worker-lost", "n-0")
            for alert in events("monitor.alert")
        )

    assert any(monitor_reports_a_failure() for _ in range(3))
    sandbox.call("stop", "--job=t")
    run.wait(TIMEOUT)
    assert sandbox.json("ledger", "verify")["ok"]
    assert_matches_baseline(notes, sandbox.directory)
