"""Tests that each view names the cause of a death, which is reported after the eviction."""

from __future__ import annotations

import copy

import pytest

from reknit.events import Evidence, NodeHeartbeat, RingRecovered, WorkerExited, WorkerFailed
from reknit.job.status.deaths import CAUSE_SECONDS
from reknit.launcher.console import Console
from reknit.services.monitor.dashboard.snapshot import snapshot
from reknit.services.monitor.decide import RecoveryTrace
from support.services.history import member, world
from support.services.watched import MonitoredJob

SYMPTOM = "process 7 is exiting"
REASON = f"b-0 died: {SYMPTOM}; 1 worker continues"
EVICTION = {
    "removed": ("b-0",),
    "evidence": (Evidence("b-0", "dying", "agent of b", SYMPTOM, certain=True),),
    "reason": REASON,
}


def exited(worker="b-0", **fields):
    process = member(worker)
    return WorkerExited(worker, 1, process.node, **({"pid": process.pid} | fields))


def training(*workers):
    job = MonitoredJob("a-0", "b-0", *workers)
    job.advance(2)
    return job


def evict(job):
    job.change("a-0", **EVICTION)
    job.publish(RingRecovered(worker="a-0", generation=2, step=job.step, seconds=0.01))
    job.advance(0.5)


def views(job):
    view = job.state
    (trace,) = [action for action in job.done if isinstance(action, RecoveryTrace)]
    return {
        job.alert("worker-lost").reason,
        trace.period.incident.cause,
        view.report()["incidents"][0]["cause"],
        snapshot(view, job.now)["worlds"]["2"]["reason"],
        view.status.world.reason,
    }


@pytest.mark.parametrize("is_late", [True, False])
@pytest.mark.parametrize(
    ("events", "cause"),
    [
        ([exited(code=-9)], "killed by signal 9 (SIGKILL)"),
        ([exited(code=-11)], "killed by signal 11 (SIGSEGV)"),
        ([exited(code=0)], "process exited (exit code 0)"),
        (
            [WorkerFailed("b-0", 1, "ValueError: x", ""), exited(code=1)],
            "script raised ValueError: x",
        ),
    ],
)
def test_views_name_cause_of_death(events, cause, is_late):
    job = training()
    if is_late:
        evict(job)
        assert not any(isinstance(action, RecoveryTrace) for action in job.done)
    job.publish(*events)
    if not is_late:
        evict(job)
    assert views(job) == {f"b-0 died: {cause}; 1 worker continues"}


def test_death_is_reported_when_only_another_process_exits():
    job = training()
    evict(job)
    job.publish(exited(code=-9, pid=99999))
    for _ in range(int(CAUSE_SECONDS) + 1):
        job.heartbeat(NodeHeartbeat(node="b"))
        job.advance(1)
    assert views(job) == {REASON}


def test_kill_after_eviction_does_not_replace_hang():
    job = training()
    evidence = (Evidence("b-0", "progress", "a-0", "stuck", certain=True),)
    job.change("a-0", removed=("b-0",), evidence=evidence, reason="b-0 died: stuck")
    job.publish(exited(code=-9))
    job.advance(1)
    assert views(job) == {"b-0 died: stuck"}


def test_summary_of_many_deaths_names_each_cause_once():
    job = training("c-0", "d-0")
    dead = ("b-0", "c-0", "d-0")
    evidence = tuple(Evidence(name, "dying", "agent", SYMPTOM, certain=True) for name in dead)
    job.change(
        "a-0", removed=dead, evidence=evidence, reason="3 died: processes have ended; 1 left"
    )
    job.publish(exited("b-0", code=-9), exited("c-0", code=-9), exited("d-0", code=-6))
    assert job.state.status.world.reason == (
        "3 died: processes have ended: killed by signal 9 (SIGKILL), killed by signal 6 (SIGABRT); "
        "1 left"
    )


@pytest.mark.parametrize(
    ("following", "line"),
    [
        (exited(code=-9), "b-0 died: killed by signal 9 (SIGKILL); 1 worker continues"),
        (world(3, member("a-0"), reason="reconnected"), REASON),
    ],
)
def test_terminal_prints_eviction_once(monkeypatch, following, line):
    status, console = training().state.status, Console(grace=30)
    lines = []
    monkeypatch.setattr(console, "note", lambda text, *_: lines.append(text))
    for event in (world(2, member("a-0"), **EVICTION), following):
        before = copy.copy(status)
        status.apply(event)
        console.on_event(event, status.spec, before, status)
    assert [text for text in lines if "died" in text] == [line]
