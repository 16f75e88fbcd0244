"""Tests for how reduction servers appear in the status, the monitor and the output of `reknit
run`.
"""

from __future__ import annotations

import pytest
from msgspec import to_builtins

from reknit._utils.errors import UsageError
from reknit.bus.reducer_types import Decision, ReducerInput
from reknit.cli import status_lines
from reknit.events import (
    Event,
    JobFinished,
    JobSubmitted,
    ReductionSelected,
    ReductionServerJoined,
    ReductionServerLeft,
    ServerHeartbeat,
)
from reknit.job.status import requests
from reknit.job.status.model import Status
from reknit.job.status.reporting import report
from reknit.services.membership.decide import decide
from reknit.services.membership.state import MembershipState
from reknit.services.monitor.dashboard.snapshot import snapshot
from reknit.services.monitor.state import View
from support.launcher_output import console_lines
from support.services.watched import MonitoredJob
from support.status import after_event, after_heartbeat

JOINED = ReductionServerJoined(run="r1", server="s", address="h:1", pid=7)
LEFT = ReductionServerLeft(run="r1", server="s", address="h:1")
SELECTED = ReductionSelected(run="r1", servers=("s",), reason="it is faster")
HEARTBEAT = ServerHeartbeat(
    server="s", address="h:1", chunks=64, received_bytes=4096, failed_rounds=1, rejected=2
)


def status_after(*events: Event) -> Status:
    """Return the status of a run after these events, and after a heartbeat of the server at time
    0.
    """
    status = Status("j")
    for event in (JobSubmitted(run="r1", script="t.py"), *events):
        status.apply(event, 0.0)
    return after_heartbeat(status, HEARTBEAT, 0.0)


def states(status: Status, now: float) -> list[str]:
    return [server.state for server in report(status, now).reduction.servers]


def test_drain_command_explains_how_to_drain_a_server() -> None:
    with pytest.raises(UsageError) as raised:
        requests.drain(status_after(JOINED), "s")
    assert "SIGTERM" in raised.value.hint


def test_status_lists_servers_and_choice() -> None:
    status = status_after(JOINED, SELECTED)
    summary = report(status, 1.0)
    server = {
        "server": "s",
        "address": "h:1",
        "pid": 7,
        "state": "up",
        "share": 1.0,
    }
    server |= {"chunks": 64, "received_bytes": 4096, "failed_rounds": 1, "rejected": 2}
    assert to_builtins(summary.reduction) == {"reason": "it is faster", "servers": [server]}
    assert (
        "exchange",
        "gradients are added on 1 reduction server: it is faster",
    ) in status_lines.summary_lines(summary)
    assert snapshot(View(status), 1.0)["servers"] == [
        {"server": "s", "address": "h:1", "state": "up", "share": "100%", "chunks": 64}
    ]


def test_status_shows_nothing_when_run_has_no_servers() -> None:
    summary = report(
        status_after(ReductionServerJoined(run="earlier", server="s", address="h:1")), 1.0
    )
    assert to_builtins(summary.reduction) == {"reason": "", "servers": []}
    assert not {"exchange", "dtype"} & dict(status_lines.summary_lines(summary)).keys()


def test_status_shows_gradient_dtype_when_it_is_bf16() -> None:
    status = after_event(
        Status("j"), JobSubmitted(run="r1", script="t.py", gradient_dtype="bf16"), 0.0
    )
    assert "bf16" in dict(status_lines.summary_lines(report(status)))["dtype"]


def test_server_is_not_responding_when_heartbeats_stop() -> None:
    status = status_after(JOINED)
    assert states(status, 10.0) == ["silent"]
    assert report(status, 10.0).reduction.servers[0].cells["state"] == "not responding"


def test_server_disappears_when_drained_or_run_has_finished() -> None:
    assert states(status_after(JOINED, LEFT), 1.0) == ["draining"]
    assert states(status_after(JOINED, LEFT), 10.0) == []
    assert (
        states(status_after(JOINED, JobFinished(run="r1", outcome="completed", reason="")), 1.0)
        == []
    )


def test_server_is_unaffected_by_the_process_that_it_replaced() -> None:
    status = status_after(JOINED, ReductionServerJoined(run="r1", server="s", address="h:2"), LEFT)
    assert (status.ring.servers["s"].is_draining, status.ring.servers["s"].heartbeat) == (
        False,
        None,
    )


def test_launcher_prints_choice() -> None:
    without = ReductionSelected(run="r", servers=(), reason="no server is left")
    assert console_lines(without) == ["gradients are added by the workers: no server is left"]


def test_membership_service_ignores_servers() -> None:
    state = MembershipState("j", "m0")
    for item in (JOINED, SELECTED, HEARTBEAT, LEFT):
        assert decide(state, ReducerInput("j", item, 1.0)) == Decision(state)
    fresh = MembershipState("j", "m0")
    fresh.local.now = 1.0
    assert state == fresh


def test_alert_is_active_until_lost_server_returns() -> None:
    job = MonitoredJob("w1-0")
    job.publish(JOINED)
    job.advance(20)
    assert ("heartbeats-missed", "s") in job.state.status.alerts
    job.heartbeat(HEARTBEAT)
    job.advance(2)
    assert ("heartbeats-missed", "s") not in job.state.status.alerts


def test_server_heartbeats_do_not_hide_that_the_job_is_unresponsive() -> None:
    job = MonitoredJob("w1-0")
    job.heartbeat(HEARTBEAT)
    assert not job.state.has_heartbeats()
