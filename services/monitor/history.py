"""The dashboard's curves and the Prometheus counters. Times are Unix times on the broker's clock.

They are derived from the event log, and so survive a restart of the monitor. Only the curves of
restart mode come from heartbeats. The stored history supplies what the log lacks.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain, dropwhile, groupby

from reknit.events import (
    Alert,
    CheckpointCommitted,
    CheckpointDeleted,
    CheckpointFailed,
    EvaluationFinished,
    Event,
    NodeProgress,
    RingRecovered,
    StepsCommitted,
    WorkerExited,
    WorldChanged,
)
from reknit.job.sampling.sample_order import known_schedule
from reknit.job.sampling.step_time_histogram import bucket_index
from reknit.job.status.model import Status
from reknit.job.status.stored import Charts, Point, RunSummary

POINTS_PER_LEVEL = 256
MERGE_FACTOR = 4
BURST_SECONDS = 0.1  # Values within this time form one point, as after a membership change.
MAX_CURVES = 64  # Applies separately to the logged metrics and to the evaluations.
MAX_CLOCK_SKEW = 10.0
MAX_RUNS = 20
MAX_CHECKPOINTS = 100
MAX_FAILURES = 100
FINISHED_RUN_POINTS = 400
SUMMARY_POINTS = 300
STORED_POINTS = 1500  # For each curve.
STORED_METRIC_POINTS = 12_000  # For all logged metrics and evaluations together.


def _merge(points: Sequence[Point]) -> Point:
    times, steps, _, lows, highs, weights = zip(*points, strict=True)
    mean = sum(point.mean * point.weight for point in points) / sum(weights)
    return Point(times[-1], steps[-1], mean, min(lows), max(highs), sum(weights))


def _is_covered(point: Point, last: Point) -> bool:
    is_near = last.time - point.time < MAX_CLOCK_SKEW
    return point.time <= last.time and not (is_near and point.step > last.step)


def _thin(points: list[Point], limit: int) -> list[Point]:
    """Merge the older points into about `limit`, and keep the first and the last ones exact.

    The groups have equal weights, so neither a long pause nor a repetition costs resolution.
    """
    if len(points) <= limit:
        return points
    exact = limit // 5
    older = points[1:-exact]
    weights = list(accumulate(point.weight for point in older))
    width = weights[-1] / (limit - exact - 2)
    groups = groupby(zip(weights, older, strict=True), lambda pair: int(pair[0] / width))
    merged = [_merge([point for _, point in group]) for _, group in groups]
    return [points[0], *merged, *points[-exact:]]


class Series:
    """A time series that needs about 3,000 points for a month, and keeps the last minutes exact.

    The older half of a full level is merged into fewer points, which move to the next level.
    """

    def __init__(self) -> None:
        self._levels: list[list[Point]] = [[]]

    def add(self, time: float, step: int, value: float, burst: float = BURST_SECONDS) -> None:
        """Append a finite value. A time that goes backward is clamped."""
        if not math.isfinite(value):
            return
        latest = self._levels[0]
        point = Point(max(time, latest[-1].time) if latest else time, step, value, value, value)
        if latest and point.time - latest[-1].time < burst and latest[-1].weight < MERGE_FACTOR:
            point = _merge((latest.pop(), point))
        latest.append(point)

        for coarser, level in enumerate(self._levels, 1):
            if len(level) < 2 * POINTS_PER_LEVEL:
                break
            if coarser == len(self._levels):
                self._levels.append([])
            while len(level) > POINTS_PER_LEVEL:
                self._levels[coarser].append(_merge(level[:MERGE_FACTOR]))
                del level[:MERGE_FACTOR]

    def points(
        self, limit: float = math.inf, since: float = 0.0, until: float = math.inf
    ) -> list[Point]:
        """Return the points of a period, downsampled to a `limit` of at least 2."""
        points = [point for point in chain(*reversed(self._levels)) if since <= point.time <= until]
        if len(points) <= limit:
            return points
        start = points[0].time
        width = (points[-1].time - start) / (limit - 1) or math.inf
        buckets = groupby(points, lambda point: int((point.time - start) / width))
        return [_merge(list(bucket)) for _, bucket in buckets]

    def prepend(self, earlier: Sequence[Point]) -> None:
        """Put stored points in front, in place of the own points that they cover."""
        if not earlier:
            return
        last = earlier[-1]
        # The clock of another broker may be behind.
        later = [
            point._replace(time=max(point.time, last.time))
            for point in dropwhile(lambda point: _is_covered(point, last), self.points())
        ]
        self._levels = [[last, *later], list(earlier[:-1])]

    def shrink(self) -> None:
        """Reduce the memory that the series of a finished run uses."""
        self._levels = [_thin(self.points(), FINISHED_RUN_POINTS)]


@dataclass
class Histogram:
    """The number of durations in each bucket of `step_time_histogram`, and their sum."""

    counts: Counter[int] = field(default_factory=Counter)
    seconds: float = 0.0

    def add(self, seconds: float, counts: Mapping[int, int] | None = None) -> None:
        """Add one duration, or the sum and the buckets of several."""
        self.counts.update([bucket_index(seconds)] if counts is None else counts)
        self.seconds += seconds


class History:
    """The curves of a job's current training, and the checkpoints and totals of all its runs."""

    def __init__(self) -> None:
        self._earlier_runs: dict[str, RunSummary] = {}
        self.checkpoints: dict[str, tuple[float, CheckpointCommitted]] = {}
        # The keys of these two are the name of a metric and its labels after `job_name`.
        self.totals: dict[tuple[str, ...], float] = defaultdict(float)
        self.histograms: dict[tuple[str, ...], Histogram] = defaultdict(Histogram)
        self._reset_training()
        self._reset(0.0)

    def _reset(self, time: float) -> None:
        self.started = self.latest = time
        # The last sign of life of the run's nodes. Other events arrive long after a run has ended.
        self.active_until = time
        self.verified_slots = 0
        self._samples = 0  # Counts micro-batches if their size is unknown. A restore keeps it.
        self._progress = NodeProgress()
        self._has_started = False

    def _reset_training(self) -> None:
        self.failure_output: dict[str, str] = {}  # The latest traceback or stderr, by worker.
        self.training_started = 0.0
        self.first_recorded_step: int | None = None  # In the ledger of this event log.
        self.curves: dict[str, Series] = defaultdict(Series)
        self.logged: dict[str, Series] = defaultdict(Series)
        self.evaluations: dict[str, Series] = defaultdict(Series)

    def start_run(self, previous: Status, time: float, *, resumes: bool) -> None:
        """Summarize the previous run, and discard its curves unless the new run resumes it."""
        self._earlier_runs = dict(self.runs(previous)[-MAX_RUNS:])
        if resumes and previous.run:
            self.curves["workers"].add(self.active_until, previous.completed_steps or 0, 0, 0.0)
        else:
            self._reset_training()
        self._reset(time)

    def export(self, status: Status) -> Charts:
        """Return a copy whose size does not depend on the length of the training."""
        count = max(len(self.logged) + len(self.evaluations), 1)
        limit = min(STORED_POINTS, STORED_METRIC_POINTS // count)
        return Charts(
            self.started,
            self.training_started,
            self.latest,
            {name: _thin(each.points(), STORED_POINTS) for name, each in self.curves.items()},
            {name: _thin(each.points(), limit) for name, each in self.logged.items()},
            {name: _thin(each.points(), limit) for name, each in self.evaluations.items()},
            dict(self.runs(status)),
            dict(self.checkpoints),
        )

    def prepend(self, earlier: Charts, run: str) -> None:
        """Add the stored part of the training whose current run is `run`. This is idempotent."""
        curves = earlier.curves
        if run not in earlier.runs and (sizes := curves.get("workers")):  # The nodes were lost.
            end = Point(max(earlier.latest, sizes[-1].time), sizes[-1].step, 0, 0, 0)
            curves = curves | {"workers": [*sizes, end]}
        for own, stored in (
            (self.curves, curves),
            (self.logged, earlier.logged),
            (self.evaluations, earlier.evaluations),
        ):
            for name, points in stored.items():
                if name in own or len(own) < MAX_CURVES:
                    own[name].prepend(points)
        self.training_started = earlier.training_started or self.training_started
        self.latest = max(self.latest, earlier.latest)
        if run in earlier.runs:
            self.started = earlier.started
        runs = [each for each in (self._earlier_runs | earlier.runs).items() if each[0] != run]
        self._earlier_runs = dict(sorted(runs, key=lambda each: each[1].row["started"])[-MAX_RUNS:])

    def shrink(self) -> None:
        """Reduce the memory that a finished run uses."""
        for curves in self.curves, self.logged, self.evaluations:
            for series in curves.values():
                series.shrink()

    def apply(self, event: Event, status: Status, committed_before: int, time: float) -> None:
        """Record an event that `status` has accepted."""
        self.latest = max(self.latest, time)
        self.active_until = max(self.active_until, status.timeline.alive_at)
        match event:
            case StepsCommitted():
                self._add_steps(event, status, committed_before, time)
            case WorldChanged():
                self._add_world(event, status, time)
            case RingRecovered():
                is_planned = any(
                    world.planned for world in status.worlds if world.generation == event.generation
                )
                self.histograms["recovery_duration_seconds", _cause(is_planned)].add(event.seconds)
            case WorkerExited(expected=False):
                cause = "signal" if event.code < 0 or event.signal else "error"
                self.totals[
                    "worker_failures", "out_of_memory" if event.out_of_memory else cause
                ] += 1
                self._add_failure_output(event)
            case Alert(state="raised"):
                self.totals["alerts_raised", event.alert, event.severity] += 1
            case EvaluationFinished():
                for name, mean in event.means.items():
                    _add_to(
                        self.evaluations, f"{event.name} {name}".strip(), time, event.step, mean
                    )
            case CheckpointCommitted():
                self.histograms[("checkpoint_duration_seconds",)].add(event.seconds)
                self.totals[("checkpoint_last_success_timestamp_seconds",)] = time
                self.totals[("checkpoint_size_bytes",)] = event.bytes
                self.checkpoints[event.checkpoint] = time, event
                if len(self.checkpoints) > MAX_CHECKPOINTS:
                    del self.checkpoints[next(iter(self.checkpoints))]
            case CheckpointDeleted():
                self.checkpoints.pop(event.checkpoint, None)
            case CheckpointFailed():
                self.totals[("checkpoint_failures",)] += 1

    def _add_failure_output(self, event: WorkerExited) -> None:
        if text := event.error.traceback if event.error else event.stderr_tail:
            self.failure_output.pop(event.worker, None)
            self.failure_output[event.worker] = text
            if len(self.failure_output) > MAX_FAILURES:
                del self.failure_output[next(iter(self.failure_output))]

    def _add_world(self, world: WorldChanged, status: Status, time: float) -> None:
        size = len(world.members) if world.status == "running" else 0
        # In restart mode, only a restart counts as a change.
        if world.mode == "ring" or (size and self._has_started):
            self.totals["world_changes", _cause(world.planned)] += 1
        if size:
            self._has_started = True
            self.training_started = self.training_started or time
        # Sizes in quick succession must not be averaged into a fractional size.
        self.curves["workers"].add(time, status.completed_steps or 0, size, burst=0.0)

    def _add_steps(self, event: StepsCommitted, status: Status, before: int, time: float) -> None:
        step = status.ring.committed
        if self.first_recorded_step is None or event.first < self.first_recorded_step:
            self.first_recorded_step = event.first
        micro_batch = status.terms.micro_batch if status.terms else 0
        # The first record of a resumed run does not cover the steps that it has restored.
        new_count = step - (before if self._samples else max(before, event.first))
        self._samples += new_count * status.slots * (micro_batch or 1)
        self.curves["samples"].add(time, step, self._samples)
        if event.loss is not None:
            self.curves["loss"].add(time, step, event.loss)
        for name, value in event.metrics.items():
            is_duplicate = name == "loss" and event.loss is not None
            if not is_duplicate:
                _add_to(self.logged, name, time, step, value)
        self.verified_slots += event.compared

        # Another worker may have reported some of the steps. A record does not attribute its
        # recomputed slots and its durations to steps, so they count entirely or not at all.
        new_steps = range(max(event.first, before), step)
        self.totals[("steps",)] += len(new_steps)
        self.totals[("slots_recomputed",)] += event.computed_again
        if schedule := known_schedule(status.terms):
            self.totals[("samples",)] += sum(map(schedule.sample_count, new_steps))
        if event.first >= before:
            self.histograms[("step_duration_seconds",)].add(event.seconds, event.times)

    def add_progress(self, progress: NodeProgress, time: float) -> None:
        """Record the new values that a script in restart mode has reported."""
        before, self._progress = self._progress, progress
        self.latest = max(self.latest, time)
        self.active_until = max(self.active_until, time)
        for name, metric in progress.metrics.items():
            if metric != before.metrics.get(name):
                curves = self.curves if name == "loss" else self.logged
                _add_to(curves, name, time, metric.step or 0, metric.value)
        if progress.step is None:
            if progress.collective_rate is not None:
                self.curves["collective_rate"].add(time, 0, progress.collective_rate)
        elif progress.step_seconds is not None and progress.step != before.step:
            self.curves["step_seconds"].add(time, progress.step, progress.step_seconds)

    def runs(self, status: Status) -> list[tuple[str, RunSummary]]:
        """Return the ID and the summary of each run, including the current one."""
        if not status.run:
            return []
        # Of the steps that were repeated after a restore, only the latest values remain.
        loss: list[Point] = []
        for point in self.curves["loss"].points(SUMMARY_POINTS, self.started):
            while loss and loss[-1].step >= point.step:
                loss.pop()
            loss.append(point)
        sizes = self.curves["workers"].points(since=self.started)
        row = {
            "started": self.started,
            "ended": self.active_until,
            "outcome": status.finished.outcome if status.finished else "interrupted",
            "steps": status.completed_steps,
            "samples": self._samples or None,
            "changes": max(status.world_count - 1, 0),
            "workers": max((point.high for point in sizes), default=0),
            "loss": loss[-1].mean if loss else None,
        }
        return [*self._earlier_runs.items(), (status.run, RunSummary(row, loss))]


def _add_to(curves: dict[str, Series], name: str, time: float, step: int, value: float) -> None:
    if math.isfinite(value) and (name in curves or len(curves) < MAX_CURVES):
        curves[name].add(time, step, value)


def _cause(is_planned: bool) -> str:
    return "planned" if is_planned else "unplanned"
