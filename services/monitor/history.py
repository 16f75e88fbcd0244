"""The history of a job: its curves, membership changes, checkpoints and earlier runs.

It is derived from the event log, except for the curves of restart mode, which come from heartbeats.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping

from reknit.events import (
    CheckpointCommitted,
    CheckpointDeleted,
    EvaluationFinished,
    Event,
    NodeProgress,
    StepsCommitted,
    WorldChanged,
)
from reknit.job.status.model import Status

from .membership_changes import Changes, running_size
from .time_series import (
    Point,
    Series,
    add,
    filter_increasing_steps,
    latest_high,
    peak,
    points_between,
)

MAX_RUNS = 20
MAX_CURVES = 64  # Maximum number of logged metrics, and of evaluation metrics.
MAX_CHECKPOINTS = 100
FINISHED_RUN_POINTS = 400  # Points per time series that are kept after the run has finished.
SUMMARY_POINTS = 300  # Points of the loss curve in a run summary.


@dataclasses.dataclass(frozen=True, slots=True)
class Run:
    """A summary of one run, for comparing it with other runs of the job."""

    run: str
    started: float  # Unix time, or 0 if unknown.
    ended: float  # Unix time of the run's latest event.
    outcome: str
    steps: int | None
    samples: int | None
    changes: int  # Number of membership changes after the first generation.
    workers: int  # Peak number of workers.
    loss: tuple[Point, ...]  # The loss curve, ordered by step.


@dataclasses.dataclass(frozen=True, slots=True)
class JobHistory:
    """The time series, membership changes, checkpoints and earlier runs of one job.

    All times are Unix times on the broker's clock.

    Attributes:
        training_started: When training started, or 0 if it has not started yet.
        latest: Time of the latest event.
        samples: Cumulative number of committed samples, or of micro-batches if their size is
            unknown. It does not decrease after a restore.
        step_seconds: The step time, in restart mode with `State`.
        collective_rate: Collectives per second, in restart mode without `State`.
        logged: Metrics that the script logs.
        evaluations: Evaluation results, keyed by `name metric`.
        verified_slots: Number of slots that were verified by redundant computation.
        checkpoints: The checkpoints that have not been deleted, each with its commit time.
        earlier_runs: The summaries of the job's earlier runs.
    """

    started: float = 0.0
    training_started: float = 0.0
    latest: float = 0.0
    samples: Series = ()
    workers: Series = ()
    loss: Series = ()
    step_seconds: Series = ()
    collective_rate: Series = ()
    logged: Mapping[str, Series] = dataclasses.field(default_factory=dict)
    evaluations: Mapping[str, Series] = dataclasses.field(default_factory=dict)
    verified_slots: int = 0
    changes: Changes = dataclasses.field(default_factory=Changes)
    checkpoints: tuple[tuple[float, CheckpointCommitted], ...] = ()
    earlier_runs: tuple[Run, ...] = ()

    def apply(
        self,
        event: Event,
        before: Status,
        after: Status,
        *,
        time: float,
        trace: str = "",
        source: str = "",
    ) -> JobHistory:
        """Return the history after one event, given the job status before and after it."""
        history = self
        if after.run != before.run:
            earlier = self.all_runs(before)[-MAX_RUNS:]
            history = JobHistory(started=time, earlier_runs=earlier, checkpoints=self.checkpoints)
        changes = history.changes.apply(event, time, trace, source, _step(after))
        history = dataclasses.replace(history, latest=max(history.latest, time), changes=changes)
        match event:
            case StepsCommitted() if after.committed > before.committed:
                return _on_steps_committed(
                    history, event, after, after.committed - before.committed, time
                )
            case WorldChanged():
                size = running_size(event)
                if size and not history.training_started:
                    history = dataclasses.replace(history, training_started=time)
                # Sizes in quick succession must not be averaged into a fractional size.
                workers = add(history.workers, time, _step(after), size, burst=0.0)
                return dataclasses.replace(history, workers=workers)
            case EvaluationFinished() if event.run == after.run:
                means = {
                    f"{event.name} {name}".strip(): value for name, value in event.means.items()
                }
                return dataclasses.replace(
                    history,
                    evaluations=_append_points(history.evaluations, means, time, event.step),
                )
            case CheckpointCommitted() | CheckpointDeleted():
                kept = [
                    (at, commit)
                    for at, commit in history.checkpoints
                    if commit.checkpoint != event.checkpoint
                ]
                if isinstance(event, CheckpointCommitted):
                    kept.append((time, event))
                return dataclasses.replace(history, checkpoints=tuple(kept[-MAX_CHECKPOINTS:]))
        return history

    def with_progress(self, before: NodeProgress, after: NodeProgress, time: float) -> JobHistory:
        """Return the history with the new values from the heartbeats in restart mode."""
        step = after.step or 0
        loss = self.loss
        logged = self.logged
        for name, metric in after.metrics.items():
            if metric == before.metrics.get(name) or not math.isfinite(metric.value):
                continue
            if name == "loss":
                loss = add(loss, time, metric.step or 0, metric.value)
            else:
                logged = _append_points(logged, {name: metric.value}, time, metric.step or 0)
        step_seconds = self.step_seconds
        collective_rate = self.collective_rate
        if after.step_seconds is not None and after.step != before.step:
            step_seconds = add(step_seconds, time, step, after.step_seconds)
        if after.collective_rate is not None and after.step is None:
            collective_rate = add(collective_rate, time, step, after.collective_rate)
        return dataclasses.replace(
            self,
            latest=max(self.latest, time),
            loss=loss,
            logged=logged,
            step_seconds=step_seconds,
            collective_rate=collective_rate,
        )

    def downsampled(self) -> JobHistory:
        """Return the history with fewer points, to limit the memory that finished jobs use."""

        def thin(series: Series) -> Series:
            if series:
                # A series has one tuple of points for each resolution. The result needs only one.
                points = tuple(points_between(series, 0.0, math.inf, FINISHED_RUN_POINTS))
                return (points,)
            return ()

        return dataclasses.replace(
            self,
            samples=thin(self.samples),
            workers=thin(self.workers),
            loss=thin(self.loss),
            step_seconds=thin(self.step_seconds),
            collective_rate=thin(self.collective_rate),
            logged={name: thin(series) for name, series in self.logged.items()},
            evaluations={name: thin(series) for name, series in self.evaluations.items()},
        )

    def all_runs(self, status: Status) -> tuple[Run, ...]:
        """Return the summaries of the earlier runs and of the current run, if there is one."""
        if not status.run:
            return self.earlier_runs
        return (*self.earlier_runs, self.summary(status))

    def summary(self, status: Status) -> Run:
        """Return a summary of the current run, whose outcome is "interrupted" until it finishes."""
        points = points_between(self.loss, 0.0, math.inf, SUMMARY_POINTS)
        outcome = status.finished.outcome if status.finished else "interrupted"
        samples = int(latest_high(self.samples)) if self.samples else None
        return Run(
            run=status.run,
            started=self.started,
            ended=self.latest,
            outcome=outcome,
            steps=status.completed_steps,
            samples=samples,
            changes=max(len(self.changes.recent) + self.changes.discarded - 1, 0),
            workers=int(peak(self.workers)),
            loss=tuple(filter_increasing_steps(points)),
        )


def _step(status: Status) -> int:
    return status.completed_steps or 0


def _on_steps_committed(
    history: JobHistory, event: StepsCommitted, status: Status, steps: int, time: float
) -> JobHistory:
    samples = steps * status.slots
    if status.terms and status.terms.micro_batch:
        samples *= status.terms.micro_batch
    earlier_samples = latest_high(history.samples)

    logged = history.logged
    if event.metrics:
        logged = _append_points(logged, event.metrics, time, status.committed)
    loss = history.loss
    if event.loss is not None and math.isfinite(event.loss):
        loss = add(loss, time, status.committed, event.loss)
    return dataclasses.replace(
        history,
        samples=add(history.samples, time, status.committed, earlier_samples + samples),
        loss=loss,
        logged=logged,
        verified_slots=history.verified_slots + event.compared,
    )


def _append_points(
    curves: Mapping[str, Series], values: Mapping[str, float], time: float, step: int
) -> Mapping[str, Series]:
    """Append one point to each named series.

    Non-finite values and names beyond `MAX_CURVES` are ignored.
    """
    extended = dict(curves)
    for name, value in values.items():
        is_tracked = name in extended or len(extended) < MAX_CURVES
        if is_tracked and math.isfinite(value):
            extended[name] = add(extended.get(name, ()), time, step, value)
    return extended
