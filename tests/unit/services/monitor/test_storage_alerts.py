"""Tests for the alerts about checkpoints and replicas in restart mode."""

from __future__ import annotations

from typing import Any

from reknit.events import (
    Alert,
    CheckpointCommitted,
    CleanupFailed,
    JobFinished,
    JobSubmitted,
    Member,
    MilestoneReached,
    NodeHeartbeat,
    NodeProgress,
    WorkerHeartbeat,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.status.model import Status
from reknit.services.monitor.decide import decide
from reknit.services.monitor.state import View
from support.services.reducer_harness import ReducerHarness


class Job(ReducerHarness[View]):
    def __init__(self, **spec: Any) -> None:
        super().__init__(decide, View(Status("j")))
        members = (Member(worker="a-0", incarnation=1, node="a", pid=1, address="h:1"),)
        self.publish(
            JobSubmitted(run="r", script="train.py", mode="restart", **spec),
            WorkerStarted("a-0", 1, "a", 1),
            WorldChanged(
                generation=1, run="r", mode="restart", reason="", status="running", members=members
            ),
        )

    def stay(self, seconds: int, step: int | None, replication_error: str | None = None) -> None:
        rank = WorkerHeartbeat("a-0", 1, 0, 0, 0, replication_error=replication_error)
        for _ in range(seconds):
            self.heartbeat(NodeHeartbeat(node="a", ranks=(rank,), progress=NodeProgress(step=step)))
            self.tick(1.0)

    def restore(self, step: int) -> None:
        self.publish(MilestoneReached(run="r", generation=1, milestone="restore", step=step))

    def states(self, name: str) -> list[str]:
        return [alert.state for alert in self.events(Alert) if alert.alert == name]


def test_checkpoint_is_overdue_with_default_settings_but_not_before_or_after_the_loop() -> None:
    job = Job()
    job.stay(610, None)
    job.restore(0)
    job.stay(590, 5)
    assert job.states("checkpoint-overdue") == []
    job.stay(20, 6)
    assert job.states("checkpoint-overdue") == ["raised"]
    job.publish(CheckpointCommitted(checkpoint="c", step=6, path="p", bytes=1, seconds=1.0))
    job.stay(610, 6)
    assert job.states("checkpoint-overdue") == ["raised", "cleared"]


def test_overdue_steps_count_from_the_resume() -> None:
    job = Job(checkpoint_every_steps=100)
    job.restore(5000)
    job.stay(40, 5150)
    assert job.states("checkpoint-overdue") == []
    job.stay(5, 5201)
    assert job.states("checkpoint-overdue") == ["raised"]


def test_replication_alert_lasts_until_a_copy_succeeds() -> None:
    job = Job()
    job.stay(10, 5, "timed out")
    assert job.states("replication-failed") == ["raised"]
    job.stay(10, 6)
    assert job.states("replication-failed") == ["raised", "cleared"]


def test_cleanup_alert_lasts_until_a_cleanup_succeeds() -> None:
    job = Job()
    for step in 1, 2:
        job.publish(CleanupFailed(reason="permission denied"))
        job.publish(CheckpointCommitted(f"c{step}", step, path="p", bytes=1, seconds=1.0))
        job.stay(5, step)
    assert job.states("cleanup-failed") == ["raised"]
    job.publish(CheckpointCommitted("c3", 3, path="p", bytes=1, seconds=1.0))
    job.stay(5, 3)
    assert job.states("cleanup-failed") == ["raised", "cleared"]


def test_cleanup_alert_outlasts_the_run_but_is_not_raised_after_it() -> None:
    failure, end = CleanupFailed(reason="not visible"), JobFinished(run="r", outcome="completed")
    for events, expected in ((failure, end), ["raised"]), ((end, failure), []):
        job = Job()
        job.publish(*events)
        job.tick(30.0)
        assert job.states("cleanup-failed") == expected
