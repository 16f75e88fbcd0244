"""Tests for the dashboard's curves, membership changes and earlier runs."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.bus.reducer_types import ReducerInput
from reknit.events import (
    AgentJoined,
    CheckpointRestored,
    Event,
    Evidence,
    JobFinished,
    JobSubmitted,
    RingRecovered,
    RunConfiguration,
    StepsCommitted,
    WorkerDying,
    WorkerExited,
    WorldChanged,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.status.model import Status
from reknit.services.monitor.dashboard.snapshot import charts, snapshot
from reknit.services.monitor.history import POINTS_PER_LEVEL, Series
from reknit.services.monitor.state import View
from support.services.history import member, registered, world

TERMS = RunConfiguration(slots=4, micro_batch=5, samples=100, epochs=200, seed=1)


def curve_of(values: list[float], every: float = 1.0) -> Series:
    curve = Series()
    for step, value in enumerate(values):
        curve.add(step * every, step, value)
    return curve


@given(st.lists(st.floats(-1e6, 1e6), min_size=1, max_size=3000), st.integers(2, 400))
def test_downsampling_preserves_extremes_weight_and_order(values: list[float], most: int) -> None:
    points = curve_of(values).points(most)
    assert len(points) <= most
    assert sum(p.weight for p in points) == len(values)
    assert (min(p.low for p in points), max(p.high for p in points)) == (min(values), max(values))
    assert [p.time for p in points] == sorted({p.time for p in points})
    assert points[-1].step == len(values) - 1


def test_long_series_is_bounded_and_keeps_recent_points_unmerged() -> None:
    hours = 30 * 24
    curve = Series()
    # One record every 90 s. The number of levels depends only on the record count.
    for n in range(hours * 40):
        curve.add(n * 90.0, n, 1.0)
    assert len(curve.points()) < 3000
    assert {p.weight for p in curve.points()[-POINTS_PER_LEVEL:]} == {1}


def test_speed_is_computed_between_points() -> None:
    job = Job().start().receive(committed(0, 0), committed(1, 2), committed(3, 7))
    assert charts(job.history, 0.0, math.inf, 100)["rate"]["mean"] == [40.0, 100.0]


def committed(first: int, last: int, generation: int = 1, **more: object) -> StepsCommitted:
    ranges = split(4, ["n-0", "n-1"])
    return StepsCommitted(
        run="r1",
        first=first,
        last=last,
        generation=generation,
        ranges=ranges,
        slots=4,
        loss=1 / (last + 1),
        **more,
    )


class Job:
    """Applies events one second apart and holds the resulting status and history."""

    def __init__(self) -> None:
        self.view, self.time = View(Status("j")), 1000.0
        self.history = self.view.history

    def receive(self, *events: Event, trace: str = "") -> Job:
        for event in events:
            self.view.apply(event, ReducerInput("j", event, self.time, trace=trace))
            self.time += 1.0
        return self

    def start(self, run: str = "r1") -> Job:
        spec = JobSubmitted(run=run, script="t.py", max_nodes=2)
        two = (member("n-0"), member("n-1"))
        return self.receive(
            spec, *(registered(m.worker, TERMS, run) for m in two), world(1, *two, run=run)
        )


def test_timeline_covers_worker_failure_from_detection_to_first_commit() -> None:
    job = Job().start()
    evidence = (Evidence(about="n-1", source="dying", observer="n", certain=True),)
    job.receive(WorkerDying(worker="n-1", incarnation=1, node="n", pid=7))
    trace = f"00-{'a' * 32}-{'b' * 16}-01"
    job.receive(
        world(2, member("n-0"), removed=("n-1",), evidence=evidence, reason="n-1 died"), trace=trace
    )
    job.receive(RingRecovered(worker="n-0", generation=2, step=3, seconds=0.14, computed_again=2))
    job.receive(
        WorkerExited(worker="n-1", incarnation=1, node="n", pid=7, code=-9, signal="SIGKILL")
    )
    change = snapshot(job.view, job.time)["worlds"]["2"]
    assert (change["kind"], change["recovered"], change["trace"]) == ("lost", 0.14, "a" * 32)
    assert change["removed"] == "n-1"


def test_history_tracks_metrics_rollbacks_and_earlier_runs() -> None:
    job = Job().start()
    job.receive(
        committed(0, 9, metrics={"accuracy": 0.5, "broken": math.nan}),
        committed(10, 19, compared=3),
    )
    job.receive(
        CheckpointRestored(run="r1", checkpoint="c", step=10, worker="n-0", generation=2, chain=0)
    )
    job.receive(committed(10, 14, 2))
    history = job.history
    # Recomputed steps count as processed samples.
    assert [p.high for p in history.curves["samples"].points()] == [200.0, 400.0, 500.0]
    assert list(history.logged) == ["accuracy"]
    assert history.verified_slots == 3
    job.receive(JobFinished(run="r1", outcome="failed", step=15))
    job.start("r2")
    (name, run), _ = history.runs(job.view.status)
    assert (name, run.row["outcome"], run.row["steps"], run.row["workers"]) == (
        "r1",
        "failed",
        15,
        2,
    )
    assert [p.step for p in run.loss] == [10, 15]
    assert history.curves["loss"].points() == []


@pytest.mark.parametrize("is_killed", [False, True])
def test_duration_of_a_run_excludes_the_time_until_the_next_run(is_killed: bool) -> None:
    job = Job().start().receive(committed(0, 9))
    end = JobFinished(run="r1", outcome="stopped", step=10)
    if not is_killed:
        job.receive(end)
    job.time += 85.0
    job.receive(end, AgentJoined(node="n", run="r1", host="h", pid=1, nproc=2)).start("r2")
    row = snapshot(job.view, job.time)["runs"]["r1"]
    assert row["ended"] - row["started"] == 4.0


def test_curves_omit_a_second_loss() -> None:
    job = Job().start().receive(committed(0, 0, metrics={"loss": 1.0, "skips": 0.0}))
    assert list(job.history.logged) == ["skips"]


def test_worker_series_keeps_both_of_two_rapid_membership_changes() -> None:
    job = Job().start()
    job.receive(world(2, member("n-0")))
    job.time -= 0.95
    job.receive(world(3, member("n-0"), member("n-1")))
    assert [p.mean for p in job.history.curves["workers"].points()] == [2, 1, 2]


def test_downsampled_history_is_small_and_preserves_extremes() -> None:
    job = Job().start()
    for step in range(3000):
        job.receive(committed(step, step))
    job.receive(JobFinished(run="r1", outcome="completed"))
    kept = job.history
    assert len(kept.curves["loss"].points()) <= 400
    assert (kept.curves["loss"].points()[0].high, kept.curves["loss"].points()[-1].low) == (
        1.0,
        1 / 3000,
    )
    assert kept.curves["samples"].points()[-1].high == 3000 * 20


def test_change_history_is_bounded_and_counts_discarded_changes() -> None:
    job = Job().start()
    for generation in range(2, 512):
        job.receive(
            WorldChanged(
                generation=generation, run="r1", status="running", members=(member("n-0"),)
            )
        )
    page = snapshot(job.view, job.time)
    assert (len(page["worlds"]), page["runs"]["r1"]["changes"]) == (500, 510)
