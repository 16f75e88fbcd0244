"""Tests for the alert rules: when each alert is raised and cleared, its message, and false
positives.
"""

from __future__ import annotations

import time

import pytest

from reknit.events import (
    AgentJoined,
    Alert,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    JobFinished,
    NodeQuarantined,
    ProcessStateChanged,
    WorkerCaughtUp,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerStarted,
)
from support.services.history import registered
from support.services.watched import TERMS, MonitoredJob


def exited(worker: str, incarnation: int = 1, **more: object) -> WorkerExited:
    return WorkerExited(worker=worker, incarnation=incarnation, node="n", pid=1, **more)


def test_failure_free_run_raises_no_alert() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(120)
    job.publish(JobFinished(run="r1", outcome="completed"))
    job.tick(30)
    assert job.alert_log() == []


def test_worker_lost_is_raised_until_worker_rejoins() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    job.publish(exited("w2-0", signal="SIGKILL", code=-9))
    job.change("w1-0", removed=("w2-0",), reason="w2-0 died: its agent reaped it (signal 9)")
    assert ("worker-lost", "w2-0", "raised") in job.alert_log()
    assert job.alert("worker-lost").reason == "w2-0 died: its agent reaped it (signal 9)"
    job.advance(5)
    job.incarnations["w2-0"] = 2
    job.publish(
        WorkerStarted(worker="w2-0", incarnation=2, node="w2", pid=2),
        registered("w2-0", TERMS, incarnation=2),
    )
    job.change("w1-0", "w2-0", added=("w2-0",))
    assert ("worker-lost", "w2-0", "cleared") in job.alert_log()
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=2, generation=3, step=20))
    assert job.alert_log("warning") == []


def test_node_quarantined_is_raised_until_quarantine_expires() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    job.publish(AgentJoined(node="w2", run="r1", host="h", pid=1, nproc=1))
    until = job.now + 12.0
    reason = "the node rejoined 4 times in quick succession: quarantined for 12 s"
    job.publish(
        NodeQuarantined(
            node="w2", run="r1", cause="flapping", until=until, seconds=12.0, count=4, reason=reason
        )
    )
    job.advance(1)
    assert job.alert_log("warning") == [("node-quarantined", "w2", "raised")]
    assert job.alert("node-quarantined").reason == f"w2: {reason}"
    job.advance(10)
    assert len(job.alert_log("warning")) == 1
    job.advance(10)
    assert job.alert_log("warning")[-1] == ("node-quarantined", "w2", "cleared")


def test_no_progress_is_raised_when_sync_stalls() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    job.publish(registered("w3-0", TERMS))
    job.change("w1-0", "w2-0", "w3-0")
    job.advance(115)
    assert job.alert_log("warning") == []
    job.advance(10)
    assert job.alert_log("warning") == [("no-progress", "w3-0", "raised")]
    incidents = [
        (a.variant, a.state, a.number) for a in job.events(Alert) if a.alert == "no-progress"
    ]
    assert incidents == [("sync", "raised", 1)]
    assert job.alert("no-progress").reason.startswith("w3-0 on w3 has not caught up within 120 s")
    job.publish(WorkerCaughtUp(worker="w3-0", incarnation=1, generation=1, step=9))
    assert ("no-progress", "w3-0", "cleared") in job.alert_log("warning")
    assert ("no-progress", "w3-0") not in job.state.status.alerts


def test_sync_is_not_reported_as_stalled_when_worker_dies() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    job.publish(registered("w3-0", TERMS))
    job.advance(60)
    job.publish(exited("w3-0", code=-9))
    job.advance(120)
    assert not [a for a in job.alert_log("warning") if a[0] == "no-progress"]


def test_worker_lost_is_raised_for_partitioned_workers_until_they_rejoin() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0", "w4-0")
    job.advance(5)
    reason = "no ring order avoids the failed connections: evicting w3-0 and w4-0"
    job.change(
        "w1-0", "w2-0", removed=("w3-0", "w4-0"), partitioned=("w3-0", "w4-0"), reason=reason
    )
    assert {a[1] for a in job.alert_log("warning") if a[0] == "worker-lost"} == {"w3-0", "w4-0"}
    assert reason in job.alert("worker-lost").reason
    job.advance(5)
    job.change("w1-0", "w2-0", "w3-0", "w4-0", added=("w3-0", "w4-0"))
    assert {a[1] for a in job.alert_log() if a[0] == "worker-lost" and a[2] == "cleared"} == {
        "w3-0",
        "w4-0",
    }


def test_worker_lost_is_not_raised_on_graceful_leave() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    job.publish(WorkerLeaving(worker="w2-0", incarnation=1, reason="drained"))
    job.change("w1-0", removed=("w2-0",))
    job.publish(exited("w2-0", expected=True))
    job.advance(20)
    assert [a for a in job.alert_log() if a[0] == "worker-lost"] == []
    assert job.alert_log("warning") == []


def test_no_progress_is_raised_only_when_recovery_stalls() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(5)
    job.change("w1-0", "w2-0", removed=("w3-0",), reason="w3-0 died")
    assert job.alert("worker-lost").reason == "w3-0 died"
    assert "no-progress" not in {name for name, _, _ in job.alert_log()}, (
        "one failure must raise only one alert"
    )
    job.advance(1)
    job.change("w1-0", removed=("w2-0",), reason="w2-0 died")
    job.advance(9, steps=0)
    assert ("no-progress", "j", "raised") not in job.alert_log()
    job.advance(3, steps=0)
    assert job.alert_log("warning")[-1] == ("no-progress", "j", "raised")
    job.advance(1)
    assert job.alert_log("warning")[-1] == ("no-progress", "j", "cleared")


def test_insufficient_workers_is_critical_until_job_resumes() -> None:
    job = MonitoredJob("w1-0", "w2-0", min_nodes=2)
    job.advance(5)
    job.change("w1-0", status="paused", removed=("w2-0",), awaiting="1 more node")
    assert job.alert_log("critical") == []
    job.advance(6, steps=0)
    assert ("insufficient-workers", "j", "raised") in job.alert_log("critical")
    assert job.alert("insufficient-workers").reason == "paused: waiting for 1 more node"
    job.advance(60, steps=0)
    assert len(job.alert_log("critical")) == 1
    job.change("w1-0", "w2-0")
    assert job.alert_log("critical")[-1] == ("insufficient-workers", "j", "cleared")


@pytest.mark.parametrize("is_graceful", [True, False])
def test_earlier_failure_does_not_make_a_preemption_critical(is_graceful: bool) -> None:
    """The nodes leave only when their scripts have exited, which can take many seconds."""
    job = MonitoredJob("w1-0", "w2-0")
    job.change("w1-0", removed=("w2-0",), reason="w2-0 died")
    job.advance(5)
    if is_graceful:
        job.publish(WorkerLeaving(worker="w1-0", incarnation=1))
    job.change(status="paused", removed=("w1-0",), awaiting="1 node")
    job.advance(30, steps=0)
    raised = [] if is_graceful else [("insufficient-workers", "j", "raised")]
    assert job.alert_log("critical") == raised


def test_insufficient_workers_is_delayed_when_nodes_left_on_request() -> None:
    job = MonitoredJob("w1-0", "w2-0", min_nodes=2)
    job.advance(5)
    job.publish(WorkerLeaving(worker="w2-0", incarnation=1, idle=True))
    job.change("w1-0", status="paused", removed=("w2-0",), awaiting="1 more node")
    job.advance(50, steps=0)
    assert "insufficient-workers" not in {name for name, _, _ in job.alert_log()}
    job.advance(15, steps=0)
    assert ("insufficient-workers", "j", "raised") in job.alert_log("warning")
    assert ("insufficient-workers", "j", "raised") not in job.alert_log("critical")


def test_worker_stuck_is_raised_once_and_clears_when_process_resumes() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(6)
    job.publish(
        ProcessStateChanged(worker="w2-0", incarnation=1, node="w2", state="T stopped", seconds=0.6)
    )
    assert job.alert_log("warning") == [("worker-stuck", "w2-0", "raised")]
    assert "is not running: T stopped" in job.alert("worker-stuck").reason
    for _ in range(10):
        job.publish(
            ProcessStateChanged(
                worker="w2-0", incarnation=1, node="w2", state="T stopped", seconds=60
            )
        )
        job.advance(1)
    job.publish(
        ProcessStateChanged(worker="w2-0", incarnation=1, node="w2", state="R running", seconds=70)
    )
    assert job.alert_log("warning") == [
        ("worker-stuck", "w2-0", "raised"),
        ("worker-stuck", "w2-0", "cleared"),
    ]


def test_worker_failed_shows_exception_until_worker_catches_up() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    trace = "Traceback (most recent call last):\n  File 't.py', line 3\nValueError: boom\n"
    job.publish(
        WorkerFailed(
            worker="w2-0", incarnation=1, error="ValueError", traceback=trace, step=20, slot=3
        )
    )
    assert job.alert("worker-failed").reason == "w2-0 failed in step 20, slot 3: ValueError: boom"
    job.publish(exited("w2-0", code=1))
    job.change("w1-0", removed=("w2-0",))
    job.incarnations["w2-0"] = 2
    job.publish(
        WorkerStarted(worker="w2-0", incarnation=2, node="w2", pid=2),
        registered("w2-0", TERMS, incarnation=2),
    )
    job.change("w1-0", "w2-0")
    job.advance(5)
    assert job.alert_log("warning") == [("worker-failed", "w2-0", "raised")]
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=2, generation=3, step=20))
    assert job.alert_log("warning")[-1] == ("worker-failed", "w2-0", "cleared")


def test_ring_has_no_restart_budget_without_an_explicit_limit() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.change("w1-0", restarts=90)
    assert [alert for alert in job.alert_log() if alert[0] == "restart-budget-low"] == []


def test_out_of_memory_restart_budget_and_job_failed_alerts() -> None:
    job = MonitoredJob("w1-0", "w2-0", max_restarts=3, stop_on_repeat=False)
    job.advance(5)
    job.publish(exited("w2-0", out_of_memory=True, last_step=19))
    assert ("memory-low", "w2-0", "raised") in job.alert_log("critical")
    job.change("w1-0", removed=("w2-0",), restarts=2)
    assert [a for a in job.alert_log() if a[0] == "restart-budget-low"] == []
    job.change("w1-0", restarts=3)
    assert job.alert("restart-budget-low").reason.startswith("3 of 3 restarts have been used")
    job.publish(
        JobFinished(run="r1", outcome="failed", reason="ValueError: boom", root_worker="w2-0")
    )
    assert job.alert("job-failed").reason == "ValueError: boom (root cause: w2-0)"
    job.tick(20)
    raised = {(a, s) for a, s, state in job.alert_log() if state == "raised"}
    cleared = {(a, s) for a, s, state in job.alert_log() if state == "cleared"}
    assert raised - cleared == {("job-failed", "j"), ("memory-low", "w2-0")}


def test_checkpoint_failed_is_raised_until_next_commit() -> None:
    job = MonitoredJob("w1-0")
    job.publish(
        CheckpointRequested(at_step=1),
        CheckpointFailed(checkpoint="c1", reason="No space left on device"),
    )
    assert job.alert("checkpoint-failed").reason.endswith(
        "No space left on device; there is no earlier checkpoint"
    )
    job.publish(CheckpointCommitted(checkpoint="c2", step=4, path="p", bytes=1, seconds=0.1))
    assert job.alert_log()[-1] == ("checkpoint-failed", "j", "cleared")


def test_checkpoint_overdue_for_time_and_step_intervals() -> None:
    job = MonitoredJob("w1-0", checkpoint_every_seconds=10.0)
    job.advance(19)
    assert job.alert_log() == []
    job.advance(2)
    assert job.alert_log() == [("checkpoint-overdue", "j", "raised")]
    job.publish(CheckpointCommitted(checkpoint="c", step=job.step, path="p", bytes=1, seconds=0.1))
    assert job.alert_log()[-1] == ("checkpoint-overdue", "j", "cleared")

    job = MonitoredJob("w1-0", checkpoint_every_steps=10)
    job.advance(25)  # 100 steps have passed, but too little time for a checkpoint to be written.
    assert job.alert_log() == []
    job.advance(6)
    assert job.alert("checkpoint-overdue").reason.endswith("the interval is 10 steps")


def test_checkpoint_overdue_is_not_raised_while_checkpoints_are_committed() -> None:
    job = MonitoredJob("w1-0", checkpoint_every_steps=1)
    for _ in range(20):
        job.advance(5, steps=50)
        job.publish(
            CheckpointCommitted(checkpoint="c", step=job.step - 100, path="p", bytes=1, seconds=4.0)
        )
    assert job.alert_log() == []


@pytest.mark.slow
def test_missed_heartbeats_of_a_worker_raise_one_alert() -> None:
    job = MonitoredJob("w1-0", "w2-0", checkpoint_every_seconds=86400.0)
    job.advance(5)
    job.advance(9.5, silent=("w2-0",))  # A slow save can block heartbeats for this long.
    assert job.alert_log() == []
    job.advance(8, silent=("w2-0",))
    assert job.alert_log("warning") == [("heartbeats-missed", "w2-0", "raised")]
    job.advance(600, silent=("w2-0",))
    assert len(job.alert_log()) == 1
    job.advance(3)
    assert job.alert_log()[1:] == [("heartbeats-missed", "w2-0", "cleared")]


def test_heartbeat_alert_of_a_worker_stays_raised_during_a_broker_outage() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    job.advance(20, silent=("w2-0",))
    job.advance(30, silent=("w1-0", "w2-0", "w1", "w2"), steps=0)
    assert job.alert_log() == [
        ("heartbeats-missed", "w2-0", "raised"),
        ("heartbeats-missed", "j", "raised"),
    ]


def test_missed_agent_heartbeats_raise_alert_for_node() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(20)
    job.advance(16, silent=("w2",))
    assert job.alert_log() == [("heartbeats-missed", "w2", "raised")]


def test_loss_of_all_heartbeats_raises_single_job_alert() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(20)
    job.advance(120, silent=("w1-0", "w2-0", "w3-0", "w1", "w2", "w3"), steps=0)
    assert job.alert_log() == [("heartbeats-missed", "j", "raised")]
    job.advance(5)
    assert job.alert_log() == [
        ("heartbeats-missed", "j", "raised"),
        ("heartbeats-missed", "j", "cleared"),
    ]


def test_memory_low_names_growing_worker() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(30)
    for second in range(120):
        grown = (500 + 10 * second) << 20
        job.free = (3000 - 10 * second) << 20
        job.advance(1, rss={"w2-0": grown})
    assert job.alert_log() == [("memory-low", "w2-0", "raised")]
    assert "is growing by" in job.alert("memory-low").reason
    job.advance(240, rss={"w2-0": 1700 << 20})
    assert job.alert_log()[-1] == ("memory-low", "w2-0", "cleared")


def test_memory_low_is_not_raised_when_usage_plateaus() -> None:
    job = MonitoredJob("w1-0")
    for second in range(240):
        job.advance(1, rss={"w1-0": min(500 + 40 * second, 1500) << 20})
    assert job.alert_log() == []


def test_restarted_worker_does_not_inherit_alert_state() -> None:
    """A worker that is stuck during a checkpoint is restarted.

    Its next incarnation raises no alerts.
    """
    job = MonitoredJob("w1-0", "w2-0", stuck_after=20.0)
    job.advance(15)
    job.publish(
        ProcessStateChanged(
            worker="w2-0", incarnation=1, node="w2", state="D uninterruptible", seconds=1
        )
    )
    job.publish(CheckpointRequested(at_step=1))
    job.publish(exited("w2-0", code=-9))
    job.change("w1-0", removed=("w2-0",))
    job.incarnations["w2-0"] = 2
    job.publish(
        WorkerStarted(worker="w2-0", incarnation=2, node="w2", pid=2),
        registered("w2-0", TERMS, incarnation=2),
    )
    job.change("w1-0", "w2-0")
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=2, generation=3, step=60))
    before = len(job.alert_log())
    job.advance(300)
    late = job.alert_log()[before:]
    assert [a for a in late if a[2] == "raised"] == []
    raised = [a for a, _, state in job.alert_log("warning") if state == "raised"]
    assert raised == ["worker-stuck"]


def test_rule_evaluation_scales_to_1000_workers() -> None:
    job = MonitoredJob(*(f"n{i}-0" for i in range(1000)))
    before = time.process_time()
    job.advance(1, compute_seconds={f"n{i}-0": 0.05 + i / 1e5 for i in range(1000)})
    spent = time.process_time() - before
    assert job.alert_log() == []
    print(f"one second of 1,000 workers and 1,000 agents costs {spent:.2f} s of one core")
    assert spent < 30, "rule evaluation appears to be quadratic in the number of workers"


def test_error_in_the_setup_of_a_replacement_is_quoted_until_one_joins() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.publish(exited("w2-0", code=-9))
    job.change("w1-0", removed=("w2-0",))

    def start(incarnation: int) -> WorkerStarted:
        return WorkerStarted(worker="w2-0", incarnation=incarnation, node="w2", pid=incarnation)

    job.publish(start(2), exited("w2-0", 2, code=-9))
    job.advance(5)
    assert not job.alert_log("warning")
    job.publish(start(3), exited("w2-0", 3, code=1, stderr_tail="ValueError: not empty\n"))
    job.advance(5)
    assert "setup (1 time): exit code 1: ValueError: not empty" in job.alert("worker-failed").reason
    job.publish(start(4), registered("w2-0", TERMS, incarnation=4))
    job.advance(5)
    assert job.alert_log("warning")[-1] == ("worker-failed", "w2-0", "cleared")
