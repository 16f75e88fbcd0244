"""Tests for the dashboard's history: bounded time series, membership change timelines and earlier
runs.
"""

from __future__ import annotations

import math

from hypothesis import given
from hypothesis import strategies as st
from reknit.job.status.reducer import apply_event

from reknit.events import (
    CheckpointRestored,
    Event,
    Evidence,
    JobFinished,
    JobSubmitted,
    RingLinked,
    RingRecovered,
    RunConfiguration,
    ShardsPlanned,
    StepsCommitted,
    WorkerDying,
    WorkerExited,
    WorldChanged,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.status.model import Status
from reknit.services.monitor.history import JobHistory
from reknit.services.monitor.membership_changes import MAX_CHANGES
from reknit.services.monitor.time_series import (
    POINTS_PER_LEVEL,
    Series,
    add,
    filter_increasing_steps,
    points_between,
    rate_of_change,
)
from support.services.history import member, registered, world

TERMS = RunConfiguration(slots=4, micro_batch=5, samples=100, epochs=200, seed=1)


def curve_of(values: list[float], every: float = 1.0) -> Series:
    curve: Series = ()
    for step, value in enumerate(values):
        curve = add(curve, step * every, step, value)
    return curve


@given(st.lists(st.floats(-1e6, 1e6), min_size=1, max_size=3000), st.integers(2, 400))
def test_downsampling_preserves_extremes_weight_and_order(values: list[float], most: int) -> None:
    points = points_between(curve_of(values), 0.0, math.inf, most)
    assert len(points) <= most
    assert sum(p.weight for p in points) == len(values)
    assert (min(p.low for p in points), max(p.high for p in points)) == (min(values), max(values))
    assert [p.time for p in points] == sorted({p.time for p in points})
    assert points[-1].step == len(values) - 1


def test_long_series_is_bounded_and_keeps_recent_points_unmerged() -> None:
    hours = 30 * 24
    curve: Series = ()
    # One record every 90 s. The number of levels depends only on the record count.
    for n in range(hours * 40):
        curve = add(curve, n * 90.0, n, 1.0)
    assert sum(map(len, curve)) < 3000
    assert [p.weight for p in curve[0]] == [1] * len(curve[0])
    assert len(curve[0]) >= POINTS_PER_LEVEL


def test_speed_is_computed_between_points_and_rolled_back_steps_count_once() -> None:
    growing = curve_of([0.0, 10.0, 10.0, 40.0], every=2.0)[0]
    assert [p.mean for p in rate_of_change(growing)] == [5.0, 0.0, 15.0]
    curve = add(add(add(add((), 1.0, 5, 0.9), 2.0, 10, 0.8), 3.0, 6, 0.85), 4.0, 12, 0.7)
    assert [(p.step, p.mean) for p in filter_increasing_steps(curve[0])] == [
        (5, 0.9),
        (6, 0.85),
        (12, 0.7),
    ]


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
        self.status, self.history, self.time = Status("j"), JobHistory(), 1000.0

    def receive(self, *events: Event, trace: str = "", source: str = "") -> Job:
        for event in events:
            after = apply_event(self.status, event, self.time, self.time)
            self.history = self.history.apply(
                event, self.status, after, time=self.time, trace=trace, source=source
            )
            self.status, self.time = after, self.time + 1.0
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
    job.receive(
        ShardsPlanned(generation=2, version=1, slots=4, ranges=split(4, ["n-0"])), source="shards"
    )
    job.receive(
        RingLinked(
            worker="n-0",
            incarnation=1,
            generation=2,
            step=3,
            link_seconds=0.01,
            handshake_seconds=0.02,
        )
    )
    job.receive(RingRecovered(worker="n-0", generation=2, step=3, seconds=0.14, computed_again=2))
    job.receive(
        WorkerExited(worker="n-1", incarnation=1, node="n", pid=7, code=-9, signal="SIGKILL")
    )
    change = job.history.changes.recent[-1]
    assert (change.kind, change.recovered, change.trace, change.size) == ("lost", 0.14, "a" * 32, 1)
    assert [(line.stage, line.source) for line in change.spans] == [
        ("detected", "n"),
        ("decided", "membership"),
        ("assigned", "shards"),
        ("connected", "n-0"),
        ("handshake", "n-0"),
        ("first commit", "n-0"),
        ("detected", "n"),
    ]
    assert change.spans[-2].message == "step 3, 2 slots recomputed"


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
    assert [p.high for p in history.samples[0]] == [200.0, 400.0, 500.0]
    assert list(history.logged) == ["accuracy"]
    assert history.verified_slots == 3
    job.receive(JobFinished(run="r1", outcome="failed", step=15))
    job.start("r2")
    (run,) = job.history.earlier_runs
    assert (run.run, run.outcome, run.steps, run.workers) == ("r1", "failed", 15, 2)
    assert [p.step for p in run.loss] == [10, 15]
    assert job.history.loss == ()


def test_worker_series_keeps_both_of_two_rapid_membership_changes() -> None:
    job = Job().start()
    job.receive(world(2, member("n-0")))
    job.time -= 0.95
    job.receive(world(3, member("n-0"), member("n-1")))
    assert [p.mean for p in job.history.workers[0]] == [2, 1, 2]


def test_downsampled_history_is_small_and_preserves_extremes() -> None:
    job = Job().start()
    for step in range(3000):
        job.receive(committed(step, step))
    kept = job.history.downsampled()
    assert len(kept.loss[0]) <= 400
    assert (kept.loss[0][0].high, kept.loss[0][-1].low) == (1.0, 1 / 3000)
    assert kept.samples[0][-1].high == 3000 * 20


def test_change_history_is_bounded_and_counts_discarded_changes() -> None:
    job = Job().start()
    for generation in range(2, MAX_CHANGES + 12):
        job.receive(
            WorldChanged(
                generation=generation, run="r1", status="running", members=(member("n-0"),)
            )
        )
    assert len(job.history.changes.recent) == MAX_CHANGES
    assert job.history.changes.discarded == 11
