"""Tests for the path of the step and the metrics from the ranks to the status, the charts and
Prometheus.
"""

from __future__ import annotations

import json
import math
from typing import Any

import pytest
from msgspec import to_builtins

from reknit.cli import status_lines
from reknit.events import (
    Event,
    JobSubmitted,
    LoggedValue,
    Member,
    MilestoneReached,
    NodeHeartbeat,
    NodeProgress,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.job.status.model import Status
from reknit.job.status.reporting import report
from reknit.launcher.console import restart_mode_line
from reknit.services.monitor.history import History
from reknit.services.monitor.metrics import Sources
from reknit.services.monitor.state import View
from reknit.worker.agent.rank import RankProgress, RateMeter
from reknit.worker.process.step_counter import CounterReading
from support.status import after_heartbeat


def after(status: Status, *events: Event) -> Status:
    for event in events:
        status.apply(event, 0.0)
    return status


def attempt(number: int) -> WorldChanged:
    """Return a membership in which node `b` has rank 0 and node `a` has rank 1."""
    members = tuple(
        Member(worker=f"{node}-0", incarnation=number, node=node, pid=1, address="h:1")
        for node in "ba"
    )
    return WorldChanged(
        generation=number, run="r", mode="restart", reason="", status="running", members=members
    )


def running() -> Status:
    return after(
        Status("job"), JobSubmitted(run="r", script="train.py", mode="restart"), attempt(1)
    )


def reported(status: Status, node: str, incarnation: int = 1, **fields: Any) -> Status:
    rank = WorkerHeartbeat(f"{node}-0", incarnation, 0, 0, 0)
    return after_heartbeat(
        status, NodeHeartbeat(node=node, ranks=(rank,), progress=NodeProgress(**fields)), 0.0
    )


def test_step_time_excludes_the_first_step_and_covers_slow_steps() -> None:
    rank, step_times = RankProgress(), []
    for step, at in [
        (100, 0.0),
        (101, 500.0),
        (101, 500.0),
        (102, 560.0),
        (102, 560.0),
        (103, 600.0),
    ]:
        rank.observe_counter(CounterReading(step, at))
        progress = rank.for_node({})
        step_times.append(progress.step_seconds)
    assert step_times == [None, None, None, pytest.approx(60), pytest.approx(60), pytest.approx(40)]


def test_rate_is_unknown_when_the_counter_has_decreased() -> None:
    meter = RateMeter()
    meter.observe(0.0, 10)
    meter.observe(1.0, 30)
    assert meter.per_second == 20
    meter.observe(2.0, 5)
    assert meter.per_second is None


def test_unknown_values_are_not_shown_as_zero() -> None:
    status = reported(running(), "b")
    summary = report(status, 0.0)
    assert {
        name: value for name, value in to_builtins(summary.progress).items() if value is not None
    } == {"metrics": {}}
    assert ("steps", "unknown") in status_lines.summary_lines(summary)
    assert restart_mode_line(status.restart.reported) == ""
    metrics = Sources(lambda: {"job": View(status)}, None).collect()
    names = {family.name for family in metrics}
    assert not {
        name
        for name in names
        if any(word in name for word in ("steps", "loss", "epoch", "samples"))
    }
    assert "reknit_step" not in names


def test_each_metric_comes_from_the_lowest_rank_that_logs_it() -> None:
    status = reported(
        running(),
        "b",
        step=9,
        step_seconds=0.25,
        snapshot_step=8,
        metrics={"loss": LoggedValue(1.0)},
    )
    status = reported(
        status, "a", step=10, metrics={"loss": LoggedValue(2.0), "accuracy": LoggedValue(0.5)}
    )
    assert (
        restart_mode_line(status.restart.reported)
        == "step 9  loss 1  accuracy 0.5  250 ms per step  snapshot of step 8"
    )


def test_step_decreases_at_a_restore_and_ignores_the_previous_attempt() -> None:
    status = after(reported(running(), "b", step=50, step_seconds=1.0), attempt(2))
    assert (status.restart.reported.step, status.restart.reported.step_seconds) == (50, None)
    status = after(status, MilestoneReached("r", 2, "restore", 40))
    assert reported(status, "b", incarnation=1, step=50).restart.reported.step == 40
    assert reported(status, "b", incarnation=2, step=41).restart.reported.step == 41


def test_non_finite_loss_is_named_and_is_valid_json() -> None:
    summary = report(
        reported(running(), "b", step=3, metrics={"loss": LoggedValue(math.nan, 2)}), 0.0
    )
    json.dumps(to_builtins(summary), allow_nan=False)
    assert ("steps", "3  loss not finite") in status_lines.summary_lines(summary)


def test_curve_gets_one_point_for_a_value_that_several_heartbeats_repeat() -> None:
    history = History()
    for step in (10, 20, 30):
        now = NodeProgress(
            step=step, metrics={"loss": LoggedValue(1.0, step), "val_loss": LoggedValue(2.0, 5)}
        )
        history.add_progress(now, float(step))
    assert [point.step for point in history.curves["loss"].points()] == [10, 20, 30]
    assert [point.step for point in history.logged["val_loss"].points()] == [5]


def test_worked_time_excludes_the_setup_and_a_final_hang() -> None:
    rank = RankProgress()
    assert rank.worked_seconds(lifetime=20) == 0
    for now, collectives in [(100, 1), (130, 9), (900, 9)]:
        rank.collectives.observe(now, collectives)
    assert rank.worked_seconds(lifetime=900) == 30
    for step, at in [(0, 100), (1, 120), (5, 130)]:
        rank.observe_counter(CounterReading(step, at))
    assert rank.worked_seconds(lifetime=900) == 10


def test_idle_time_counts_only_in_the_loop_and_while_the_agent_runs() -> None:
    rank = RankProgress()
    rank.observe_looping(0, looping=True)
    rank.observe_counter(CounterReading(1, 1.0))
    assert rank.observe_idle_time(None, 3600, stall_after=5) is None
    stalls = [rank.observe_idle_time(None, now, stall_after=5) for now in range(3601, 3611)]
    assert stalls[-1].idle_seconds == 12
    rank.observe_counter(CounterReading(1, 1.0, is_saving=1))
    assert rank.observe_idle_time(None, 3611, stall_after=5) is None
    rank.observe_counter(CounterReading(1, 1.0))
    rank.observe_looping(3611, looping=False)
    assert rank.observe_idle_time(None, 3612, stall_after=0) is None
