"""Tests that a job without heartbeats is reported as interrupted only if all its nodes are known to
have exited.
"""

from __future__ import annotations

import dataclasses
import time
from types import SimpleNamespace

import pytest

from reknit.events import JobFinished, JobSubmitted, WorldChanged
from reknit.job.status.cluster import NodeStatus, WorkerStatus
from reknit.job.status.liveness import ABSENT, RUNNING, Liveness, liveness_without_heartbeats
from reknit.job.status.model import Status
from reknit.job.status.reporting import status_report
from reknit.services.monitor.dashboard.snapshot import state_of
from support.services.history import world


def job(membership: WorldChanged | None = None, **up: bool) -> Status:
    nodes = {name: NodeStatus(name, up=is_up) for name, is_up in up.items()}
    return Status(
        "j", run="r1", spec=JobSubmitted(run="r1", script="t.py"), nodes=nodes, world=membership
    )


@pytest.mark.parametrize("broker_reachable", [True, False])
@pytest.mark.parametrize(
    ("up", "local", "state"),
    [
        ({"a": True}, {"a": True}, "unknown"),
        ({"a": False}, {"a": True}, "unknown"),
        ({"a": True, "b": True}, {"a": False}, "unknown"),
        ({"a": True}, {"a": False}, "interrupted"),
        ({"a": True, "b": False}, {"a": False}, "interrupted"),
        ({"b": False}, {}, "interrupted"),
    ],
)
def test_job_is_interrupted_only_when_every_node_has_exited(
    up: dict[str, bool], local: dict[str, bool], state: str, broker_reachable: bool
) -> None:
    status = job(None, **up)
    liveness = liveness_without_heartbeats(status, local, broker_reachable=broker_reachable)
    assert status_report(status, liveness, time.monotonic()).state == state


@pytest.mark.parametrize(("exited", "state"), [(["a"], "unknown"), (["a", "b"], "interrupted")])
def test_dashboard_reports_interrupted_only_when_every_launcher_has_exited(
    exited: list[str], state: str
) -> None:
    status = job(a=True, b=True)
    status.mark_launchers_exited(exited)
    assert state_of(SimpleNamespace(status=status), None)[0] == state


def test_unknown_state_names_the_cause_and_the_nodes() -> None:
    status = job(a=True, b=True)
    report = status_report(
        status,
        liveness_without_heartbeats(status, {"a": False}, broker_reachable=False),
        time.monotonic(),
    )
    assert report.reason == "the broker is unreachable, and training may be continuing on b"


def test_interrupted_job_is_not_reported_as_waiting() -> None:
    report = status_report(
        job(world(2, status="paused", awaiting="a worker"), a=True), ABSENT, time.monotonic()
    )
    assert (report.state, report.reason) == (
        "interrupted",
        "no process of the job is running",
    )


@pytest.mark.parametrize(
    ("liveness", "state"), [(ABSENT, "lost"), (Liveness("unknown"), "active"), (RUNNING, "active")]
)
def test_workers_are_lost_only_if_the_job_is_interrupted(liveness: Liveness, state: str) -> None:
    status = job(a=True)
    status.workers["a-0"] = WorkerStatus("a-0", 1, "a", state="active")
    status.workers["a-1"] = WorkerStatus("a-1", 1, "a", state="finished")
    workers = status_report(status, liveness, time.monotonic()).workers
    assert [worker.state for worker in workers] == [state, "finished"]


def test_dashboard_shows_only_the_workers_of_an_exited_launcher_as_lost() -> None:
    status = job(a=True, b=True)
    for node in "ab":
        status.workers[f"{node}-0"] = WorkerStatus(f"{node}-0", 1, node, state="active")
    status.mark_launchers_exited(["a"])
    assert [worker.state for worker in status.workers.values()] == ["lost", "active"]


def test_job_is_not_interrupted_when_a_node_responds() -> None:
    assert status_report(job(a=False), RUNNING, time.monotonic()).state == "unknown"


def test_finished_run_keeps_its_outcome_when_the_broker_is_unreachable() -> None:
    status = dataclasses.replace(job(b=True), finished=JobFinished(run="r1", outcome="completed"))
    liveness = liveness_without_heartbeats(status, {}, broker_reachable=False)
    assert status_report(status, liveness, time.monotonic()).state == "completed"
