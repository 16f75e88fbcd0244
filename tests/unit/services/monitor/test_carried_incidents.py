"""Tests that the monitor of a new event log continues the incidents and alerts of the old one."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit.events import AgentJoined, Alert, Continuation, HostLoss, IncidentsCarried, JobSubmitted
from reknit.job.status import timeline
from reknit.services.monitor.decide import CARRY_TIMEOUT, RecoveryTrace
from reknit.services.monitor.history_export import carried_incidents, export
from support.services.history import member, world
from support.services.watched import MonitoredJob


def carried(job: MonitoredJob, run: str = "r1") -> IncidentsCarried:
    data = msgpack_codec.encode(job.state.status.timeline.export())
    return IncidentsCarried(run, data, tuple(job.state.alert_log))


def successor(*workers: str, lost_node: str = "", **spec: Any) -> MonitoredJob:
    continuation = Continuation(1000, lost_node=lost_node)
    return MonitoredJob(*workers, fails_over=True, continuation=continuation, **spec)


def job_with_failures(count: int) -> MonitoredJob:
    job = MonitoredJob("a", "b", fails_over=True)
    for _ in range(count):
        job.advance(1)
        job.change("a", "b", reason="a link broke")
    job.advance(1)
    return job


def test_active_alert_is_not_raised_again_and_is_cleared_later() -> None:
    old = MonitoredJob("a", "b", fails_over=True)
    old.state_directory_problems = {member("a").node: "the disk is full"}
    old.advance(5)
    assert old.alert_log() == [("state-directory-failing", "j", "raised")]

    new = successor("a", "b")
    new.state_directory_problems = old.state_directory_problems
    new.advance(CARRY_TIMEOUT - 1)
    new.publish(carried(old))
    new.advance(10)
    assert not new.alert_log()
    new.state_directory_problems = {}
    new.advance(5)
    (cleared,) = new.events(Alert)
    assert (cleared.state, cleared.incident) == ("cleared", old.events(Alert)[0].incident)


def test_alerts_do_not_wait_for_storage_that_hangs() -> None:
    job = successor("a", "b")
    job.state_directory_problems = {member("a").node: "the disk is full"}
    job.advance(CARRY_TIMEOUT + 5)
    assert job.alert_log() == [("state-directory-failing", "j", "raised")]
    assert job.state.report()["has_lost_events"]


def test_handover_adds_no_incident_and_repeats_no_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "MAX_INCIDENTS", 6)
    old = job_with_failures(8)
    new = successor("a", "b")
    new.advance(20)
    new.publish(carried(old), carried(old))
    before, after = old.state.report(), new.state.report()
    assert after["incident_count"] == 8
    for key in ("incidents", "started", "runs", "has_lost_events"):
        assert after[key] == before[key]
    assert not new.alert_log()
    assert not [action for action in new.done if isinstance(action, RecoveryTrace)]


def test_new_run_reports_that_all_nodes_were_lost() -> None:
    old = job_with_failures(1)
    new = MonitoredJob("a")
    new.log.clear()
    new.restart_monitor()
    new.tick(100)
    new.publish(JobSubmitted(run="r2", script="t.py", first_run="r1", fails_over=True))
    new.publish(carried(old, "r2"))
    report = new.state.report()
    assert [incident["kind"] for incident in report["incidents"]] == ["failure", "node lost"]
    assert report["runs"] == ["r1", "r2"]
    assert report["seconds_without_nodes"] == pytest.approx(98, abs=1)

    new.tick(50)
    new.publish(AgentJoined(node="a", run="r2", host="h", pid=1, nproc=1))
    loss = new.state.report()["incidents"][-1]
    assert loss["seconds"] == pytest.approx(148, abs=1), "it lasts until the new run has a step"


@pytest.mark.parametrize(
    ("mode", "resumes", "keeps_training"),
    [("ring", True, True), ("restart", True, False), ("restart", False, True)],
)
def test_loss_of_a_host_without_a_worker_is_an_incident_and_no_startup(
    mode: str, resumes: bool, keeps_training: bool
) -> None:
    old = MonitoredJob("a", fails_over=True, mode=mode)
    old.advance(10)
    new = MonitoredJob("a")
    new.log.clear()
    new.restart_monitor()
    new.tick(18)
    continuation = Continuation(1000, lost_node="spare", outage_seconds=8.0, inherits_world=True)
    spec = JobSubmitted(
        run="r1", script="t.py", mode=mode, fails_over=True, known_to_resume=resumes
    )
    new.publish(replace(spec, continuation=continuation), world(1, member("a"), mode=mode))
    new.advance(10)
    new.publish(carried(old))

    report = new.state.report()
    (incident,) = report["incidents"]
    assert (incident["kind"], incident["node"]) == ("node lost", "spare")
    assert incident["seconds"] == 0 if keeps_training else incident["seconds"] >= 8
    startup = {each["phase"]: each["seconds"] for each in report["phases"]}["startup"]
    assert startup < 1


def test_hosts_that_were_lost_before_they_stored_a_history_are_listed() -> None:
    old = MonitoredJob("a", fails_over=True, term=2)
    old.advance(5)
    losses = tuple(HostLoss(f"n{term}", term, old.now + term, 0.5) for term in range(2, 6))
    continuation = Continuation(1000, lost_node="n5", host_losses=losses)
    new = MonitoredJob("a", fails_over=True, term=5, continuation=continuation)
    new.advance(20)
    assert new.state.status.spec
    new.publish(carried_incidents(export(old.state, old.now), new.state.status.spec))
    incidents = new.state.report()["incidents"]
    assert [(each["number"], each["node"]) for each in incidents] == [
        (1, "n3"),
        (2, "n4"),
        (3, "n5"),
    ]
