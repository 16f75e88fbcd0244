"""The history of a job: its curves, membership changes, checkpoints and earlier runs.

It is derived from the event log, except for the curves of restart mode, which come from heartbeats.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Literal

from reknit._utils.formatting import format_count
from reknit.events import (
    AgentLeft,
    CheckpointCommitted,
    CheckpointDeleted,
    EvaluationFinished,
    Event,
    NodeProgress,
    RingBroken,
    RingLinked,
    RingRecovered,
    ShardsPlanned,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.status.status import Status

from .time_series import Point, Series, add, filter_increasing_steps, points_between

# ------------------------------------------------------------------------------- Membership changes
# These details come from the event log alone, so they are available for every job, wherever its
# nodes ran. Details that only the processes have, such as which slot was recomputed, are in the
# traces.


MAX_CHANGES = 500
# Maximum number of recent observations that are kept for the next membership change.
MAX_OBSERVATIONS = 40
# Only this many workers, the slowest to connect, have their spans recorded.
MAX_WORKERS_WITH_SPANS = 12
# Only this many of the latest changes accept further spans.
_OPEN_CHANGES = 3
# The position of the trace ID in a W3C `traceparent` header.
_TRACE_ID = slice(3, 35)

_LINK_STAGES = ("connected", "handshake")
# Seconds for which an observation can be attributed to a membership change.
OBSERVATION_WINDOW = 30.0

Kind = Literal["waiting", "started", "lost", "joined", "left", "rebuilt", "paused", "finished"]


@dataclasses.dataclass(frozen=True, slots=True)
class ChangeSpan:
    """One timed stage of a membership change, which the dashboard shows as a bar.

    Attributes:
        stage: The stage, such as `detected`, `decided`, `connected`, `handshake` or `first commit`.
        source: The worker, node or service that reported the span.
        begin: Unix time.
        failed: Whether the span reports a failure.
    """

    stage: str
    source: str
    begin: float
    end: float
    message: str = ""
    failed: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """One membership change, as displayed on the dashboard's timeline."""

    generation: int
    time: float  # Unix time at which the change was appended to the event log.
    kind: Kind
    reason: str
    step: int  # Number of committed steps at that time.
    size: int
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    planned: bool = False
    recovered: float | None = None  # Seconds from the first detection to the next committed step.
    trace: str = ""  # The trace ID.
    spans: tuple[ChangeSpan, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class Changes:
    """A run's membership changes, and the recent failure reports that may cause the next one.

    Events that precede a change collect in `observations` and `joining`. Its `WorldChanged` moves
    the relevant spans into a new `Change`, to which the events of the recovery add further spans.

    Attributes:
        recent: The latest `MAX_CHANGES` changes, oldest first.
        discarded: Number of older changes that were discarded.
        observations: Recent observations, with the worker or node that they concern.
        joining: The startup spans of each joining worker.
    """

    recent: tuple[Change, ...] = ()
    discarded: int = 0
    observations: tuple[tuple[str, ChangeSpan], ...] = ()
    joining: Mapping[str, tuple[ChangeSpan, ...]] = dataclasses.field(default_factory=dict)

    def apply(self, event: Event, time: float, trace: str, source: str, step: int) -> Changes:
        """Return the history of membership changes updated with one event from the event log."""
        match event:
            case WorldChanged():
                return self._on_world_changed(event, time, trace, step)
            case ShardsPlanned() if event.version == 1:
                computing = sum(slots.end > slots.first for slots in event.ranges)
                message = (
                    f"{format_count(event.slots, 'slot')} for {format_count(computing, 'worker')}"
                )
                return self._add_spans(
                    event.generation,
                    ChangeSpan("assigned", source or "shards", time, time, message),
                )
            case RingLinked():
                return self._on_ring_linked(event, time)
            case RingRecovered():
                return self._on_ring_recovered(event, time)
        observation = _observation(event, time)
        if observation is not None:
            return self._add_observation(*observation)
        return self._track_joining(event, time)

    # ----------------------------------------------------------------------------- A new generation

    def _on_world_changed(self, event: WorldChanged, time: float, trace: str, step: int) -> Changes:
        before = self.recent[-1] if self.recent else None
        kind = _kind(event, before)
        seen = self._evidence_spans(event, time)
        startup = [span for name in event.added[:3] for span in self.joining.get(name, ())]
        message = event.reason
        if event.awaiting:
            message += f"; {event.awaiting}"
        service = event.decided_by.partition("-")[0] or "membership"
        decided = ChangeSpan("decided", service, time, time, message)
        change = Change(
            generation=event.generation,
            time=time,
            kind=kind,
            reason=event.reason,
            step=step,
            size=_running_size(event),
            added=event.added,
            removed=event.removed,
            planned=event.planned,
            trace=trace[_TRACE_ID],
            spans=(*startup, *sorted(seen, key=lambda span: span.begin), decided),
        )
        changes = (*self.recent, change)
        added = set(event.added)
        return dataclasses.replace(
            self,
            recent=changes[-MAX_CHANGES:],
            discarded=self.discarded + max(len(changes) - MAX_CHANGES, 0),
            observations=(),
            joining={name: startup for name, startup in self.joining.items() if name not in added},
        )

    def _evidence_spans(self, event: WorldChanged, time: float) -> list[ChangeSpan]:
        """Return the observations and the further evidence that have led to a change."""
        affected = {*event.removed, *(evidence.about for evidence in event.evidence)}
        spans = []
        observed = set()
        for name, span in self.observations:
            if name in affected and time - span.begin <= OBSERVATION_WINDOW:
                spans.append(span)
                observed.add(name)

        for evidence in event.evidence[:MAX_WORKERS_WITH_SPANS]:
            if evidence.about not in observed:
                observer = evidence.observer or evidence.source
                detail = evidence.detail or evidence.source
                message = f"{evidence.about}: {detail}"
                spans.append(ChangeSpan("evidence", observer, time, time, message, failed=True))
        return spans

    def _add_spans(
        self, generation: int, *spans: ChangeSpan, recovered: float | None = None
    ) -> Changes:
        """Add spans to a membership change, if it is one of the latest changes."""
        changes = list(self.recent)
        first_open = max(len(changes) - _OPEN_CHANGES, 0)
        for index in reversed(range(first_open, len(changes))):
            change = changes[index]
            if change.generation != generation:
                continue
            if recovered is not None:
                change = dataclasses.replace(change, recovered=recovered)
            kept = _keep_slowest_spans((*change.spans, *spans))
            changes[index] = dataclasses.replace(change, spans=kept)
            return dataclasses.replace(self, recent=tuple(changes))
        return self

    def _on_ring_linked(self, event: RingLinked, time: float) -> Changes:
        handshake_start = time - event.handshake_seconds
        link = ChangeSpan(
            "connected", event.worker, handshake_start - event.link_seconds, handshake_start
        )
        return self._add_spans(
            event.generation,
            link,
            ChangeSpan("handshake", event.worker, handshake_start, time, event.decision),
        )

    def _on_ring_recovered(self, event: RingRecovered, time: float) -> Changes:
        message = f"step {event.step}"
        if event.computed_again:
            message += f", {format_count(event.computed_again, 'slot')} recomputed"
        span = ChangeSpan("first commit", event.worker, time - event.seconds, time, message)
        return self._add_spans(event.generation, span, recovered=event.seconds)

    # ------------------------------------------------------------ Events before a membership change

    def _add_observation(self, about: str, span: ChangeSpan) -> Changes:
        if self.recent:
            latest = self.recent[-1]
            if about in latest.removed and span.begin - latest.time <= OBSERVATION_WINDOW:
                # The report arrived after the worker had been removed.
                return self._add_spans(latest.generation, span)
        return dataclasses.replace(
            self, observations=(*self.observations, (about, span))[-MAX_OBSERVATIONS:]
        )

    def _track_joining(self, event: Event, time: float) -> Changes:
        """Record the three startup stages of a worker, for the change that will admit it."""
        match event:
            case WorkerStarted():
                span = ChangeSpan(
                    "started", event.node, time, time, f"{event.worker}, pid {event.pid}"
                )
                startup: tuple[ChangeSpan, ...] = (span,)
            case WorkerRegistered():
                startup = self.joining.get(event.worker, ())
                start = startup[-1].end if startup else time
                startup += (ChangeSpan("initialized", event.worker, start, time, "imports, model"),)
            case WorkerCaughtUp():
                startup = self.joining.get(event.worker, ())
                message = f"received the state and caught up to step {event.step}"
                startup += (
                    ChangeSpan("synced", event.worker, time - event.seconds, time, message),
                )
            case _:
                return self
        return dataclasses.replace(self, joining={**self.joining, event.worker: startup[-3:]})


def _running_size(world: WorldChanged) -> int:
    return len(world.members) if world.status == "running" else 0


def _kind(event: WorldChanged, before: Change | None) -> Kind:
    if event.status == "finished":
        return "finished"
    if event.status == "paused":
        has_started = before is not None and before.kind != "waiting"
        return "paused" if has_started else "waiting"
    if before is None or before.size == 0:
        return "started"
    if event.mode == "restart" and event.removed:
        return "lost"
    if event.removed:
        return "left" if event.planned else "lost"
    return "joined" if event.added else "rebuilt"


def _observation(event: Event, time: float) -> tuple[str, ChangeSpan] | None:  # noqa: PLR0911 - One case per event type.
    """Return the worker or node that a failure or a departure affects, and a span for it.

    Returns None for all other events.
    """

    def failure(observer: str, message: str) -> ChangeSpan:
        return ChangeSpan("detected", observer, time, time, message, failed=True)

    match event:
        case WorkerDying() if not event.expected:
            return event.worker, failure(event.node, f"{event.worker} is terminating")
        case WorkerExited() if not event.expected:
            cause = event.signal or f"exit code {event.code}"
            return event.worker, failure(event.node, f"{event.worker} exited: {cause}")
        case WorkerFailed() if not event.unattributed:
            return event.worker, failure(event.worker, f"{event.worker} failed: {event.error}")
        case WorkerLeaving():
            message = event.reason or "requested to leave"
            return event.worker, ChangeSpan("requested", event.worker, time, time, message)
        case RingBroken():
            message = f"lost its connection to {event.peer}"
            if event.error:
                message += f": {event.error}"
            return event.peer, failure(event.worker, message)
        case AgentLeft():
            message = event.reason or "the node left"
            return event.node, ChangeSpan("detected", event.node, time, time, message)
    return None


def _keep_slowest_spans(spans: tuple[ChangeSpan, ...]) -> tuple[ChangeSpan, ...]:
    """Keep the link spans of only the `MAX_WORKERS_WITH_SPANS` slowest workers."""
    links = [span for span in spans if span.stage in _LINK_STAGES]
    if len(links) <= 2 * MAX_WORKERS_WITH_SPANS:
        return spans
    connections = (span for span in links if span.stage == "connected")
    fastest = min(connections, key=lambda span: span.end - span.begin).source
    return tuple(span for span in spans if span.source != fastest or span.stage not in _LINK_STAGES)


# ----------------------------------------------------------------------------- Time series and runs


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
        samples: Cumulative number of committed samples. It does not decrease after a restore.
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
                size = _running_size(event)
                if size and not history.training_started:
                    history = dataclasses.replace(history, training_started=time)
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
                return (tuple(points_between(series, 0.0, math.inf, FINISHED_RUN_POINTS)),)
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
        """Return a summary of the current run."""
        points = points_between(self.loss, 0.0, math.inf, SUMMARY_POINTS)
        outcome = status.finished.outcome if status.finished else "interrupted"
        samples = int(self.samples[0][-1].high) if self.samples else None
        return Run(
            run=status.run,
            started=self.started,
            ended=self.latest,
            outcome=outcome,
            steps=status.completed_steps,
            samples=samples,
            changes=max(len(self.changes.recent) + self.changes.discarded - 1, 0),
            workers=int(max((point.high for level in self.workers for point in level), default=0)),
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
    earlier_samples = history.samples[0][-1].high if history.samples else 0.0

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
