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

# --------------------------------------------------------------------------------------------------- Membership changes
# These details come from the event log alone, so they are available for every job, wherever its
# nodes ran. Details that only the processes have, such as which slot was recomputed, are in the
# traces.


MAX_CHANGES = 500
# Maximum number of recent observations that are kept for the next membership change.
MAX_OBSERVATIONS = 40
MAX_LINKS = 12  # Only this many workers, the slowest to connect, have their spans recorded.
# Seconds for which an observation can be attributed to a membership change.
OBSERVATION_WINDOW = 30.0

Kind = Literal["waiting", "started", "lost", "joined", "left", "rebuilt", "paused", "finished"]


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """One timed stage of a membership change, such as detecting a failure, shown as a bar on the dashboard."""

    # The stage, such as `detected`, `decided`, `connected`, `handshake` or `first commit`.
    stage: str
    source: str  # The worker, node or service that reported the span.
    begin: float  # Unix time.
    end: float
    message: str = ""
    failed: bool = False  # Whether the span reports a failure.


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
    spans: tuple[Span, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class Changes:
    """The history of a run's membership changes, and the recent failure reports that may cause the next change."""

    known: tuple[Change, ...] = ()
    discarded: int = 0  # Number of older changes that were discarded.
    # Recent observations, with the worker or node that they concern.
    observations: tuple[tuple[str, Span], ...] = ()
    # The startup spans of each joining worker.
    joining: Mapping[str, tuple[Span, ...]] = dataclasses.field(default_factory=dict)

    def apply(self, event: Event, time: float, trace: str, source: str, step: int) -> Changes:
        """Return the history of membership changes updated with one event from the event log."""
        match event:
            case WorldChanged():
                return self._changed(event, time, trace, step)
            case ShardsPlanned() if event.version == 1:
                computing = sum(r.end > r.first for r in event.ranges)
                message = (
                    f"{format_count(event.slots, 'slot')} for {format_count(computing, 'worker')}"
                )
                return self._add_spans(
                    event.generation, Span("assigned", source or "shards", time, time, message)
                )
            case RingLinked():
                return self._linked(event, time)
            case RingRecovered():
                return self._recovered(event, time)
        observation = _observation(event, time)
        if observation is not None:
            return self._add_observation(*observation)
        return self._track_joining(event, time)

    # ------------------------------------------------------------------------------------------ A new generation

    def _changed(self, event: WorldChanged, time: float, trace: str, step: int) -> Changes:
        before = self.known[-1] if self.known else None
        kind = _kind(event, before)
        about = {*event.removed, *(e.about for e in event.evidence)}
        observations = [
            (name, span)
            for name, span in self.observations
            if time - span.begin <= OBSERVATION_WINDOW and name in about
        ]
        seen = [span for _, span in observations]
        reported = {name for name, _ in observations}
        seen += [
            Span(
                "evidence",
                e.observer or e.source,
                time,
                time,
                f"{e.about}: {e.detail or e.source}",
                failed=True,
            )
            for e in event.evidence[:MAX_LINKS]
            if e.about not in reported
        ]
        startup = [span for name in event.added[:3] for span in self.joining.get(name, ())]
        message = event.reason + (f"; {event.awaiting}" if event.awaiting else "")
        decided = Span(
            "decided", event.decided_by.partition("-")[0] or "membership", time, time, message
        )
        change = Change(
            generation=event.generation,
            time=time,
            kind=kind,
            reason=event.reason,
            step=step,
            size=len(event.members) if event.status == "running" else 0,
            added=event.added,
            removed=event.removed,
            planned=event.planned,
            trace=trace[3:35],
            spans=(*startup, *sorted(seen, key=lambda span: span.begin), decided),
        )
        known = (*self.known, change)
        added = set(event.added)
        return dataclasses.replace(
            self,
            known=known[-MAX_CHANGES:],
            discarded=self.discarded + max(len(known) - MAX_CHANGES, 0),
            observations=(),
            joining={name: startup for name, startup in self.joining.items() if name not in added},
        )

    def _add_spans(self, generation: int, *spans: Span, recovered: float | None = None) -> Changes:
        """Add timed stages to the history entry of a membership change, if it is one of the latest three changes."""
        for place in range(len(self.known) - 1, max(len(self.known) - 4, -1), -1):
            change = self.known[place]
            if change.generation == generation:
                change = dataclasses.replace(
                    change,
                    spans=_keep_slowest_spans((*change.spans, *spans)),
                    recovered=change.recovered if recovered is None else recovered,
                )
                return dataclasses.replace(
                    self, known=(*self.known[:place], change, *self.known[place + 1 :])
                )
        return self

    def _linked(self, event: RingLinked, time: float) -> Changes:
        handshake_start = time - event.handshake_seconds
        link = Span(
            "connected", event.worker, handshake_start - event.link_seconds, handshake_start
        )
        return self._add_spans(
            event.generation,
            link,
            Span("handshake", event.worker, handshake_start, time, event.decision),
        )

    def _recovered(self, event: RingRecovered, time: float) -> Changes:
        recomputed = (
            f", {format_count(event.computed_again, 'slot')} recomputed"
            if event.computed_again
            else ""
        )
        span = Span(
            "first commit",
            event.worker,
            time - event.seconds,
            time,
            f"step {event.step}{recomputed}",
        )
        return self._add_spans(event.generation, span, recovered=event.seconds)

    # ------------------------------------------------------------------------ Events before a membership change

    def _add_observation(self, about: str, span: Span) -> Changes:
        latest = self.known[-1] if self.known else None
        if (
            latest is not None
            and about in latest.removed
            and span.begin - latest.time <= OBSERVATION_WINDOW
        ):
            # The report arrived after the worker had been removed.
            return self._add_spans(latest.generation, span)
        return dataclasses.replace(
            self, observations=(*self.observations, (about, span))[-MAX_OBSERVATIONS:]
        )

    def _track_joining(self, event: Event, time: float) -> Changes:
        match event:
            case WorkerStarted():
                span = Span("started", event.node, time, time, f"{event.worker}, pid {event.pid}")
                startup: tuple[Span, ...] = (span,)
            case WorkerRegistered():
                startup = self.joining.get(event.worker, ())
                startup = (
                    *startup,
                    Span(
                        "initialized",
                        event.worker,
                        startup[-1].end if startup else time,
                        time,
                        "imports, model",
                    ),
                )
            case WorkerCaughtUp():
                startup = self.joining.get(event.worker, ())
                message = f"received the state and caught up to step {event.step}"
                startup = (
                    *startup,
                    Span("synced", event.worker, time - event.seconds, time, message),
                )
            case _:
                return self
        return dataclasses.replace(self, joining={**self.joining, event.worker: startup[-3:]})


def _kind(event: WorldChanged, before: Change | None) -> Kind:
    if event.status == "finished":
        return "finished"
    if event.status == "paused":
        return "paused" if before is not None and before.kind != "waiting" else "waiting"
    if before is None or before.size == 0:
        return "started"
    if event.mode == "restart" and event.removed:
        return "lost"
    if event.removed:
        return "left" if event.planned else "lost"
    return "joined" if event.added else "rebuilt"


def _observation(event: Event, time: float) -> tuple[str, Span] | None:  # noqa: PLR0911 - One case per event type.
    """Convert a failure or departure event to the affected worker or node and an entry for the dashboard timeline.

    Returns None for all other events.
    """
    match event:
        case WorkerDying() if not event.expected:
            return event.worker, Span(
                "detected", event.node, time, time, f"{event.worker} is terminating", failed=True
            )
        case WorkerExited() if not event.expected:
            how = event.signal or f"exit code {event.code}"
            return event.worker, Span(
                "detected", event.node, time, time, f"{event.worker} exited: {how}", failed=True
            )
        case WorkerFailed() if not event.unattributed:
            message = f"{event.worker} failed: {event.error}"
            return event.worker, Span("detected", event.worker, time, time, message, failed=True)
        case WorkerLeaving():
            return event.worker, Span(
                "requested", event.worker, time, time, event.reason or "requested to leave"
            )
        case RingBroken():
            message = f"lost its connection to {event.peer}" + (
                f": {event.error}" if event.error else ""
            )
            return event.peer, Span("detected", event.worker, time, time, message, failed=True)
        case AgentLeft():
            return event.node, Span(
                "detected", event.node, time, time, event.reason or "the node left"
            )
    return None


def _keep_slowest_spans(spans: tuple[Span, ...]) -> tuple[Span, ...]:
    """Limit the timeline of a membership change to the `MAX_LINKS` workers that took longest to connect."""
    links = [span for span in spans if span.stage in ("connected", "handshake")]
    if len(links) <= 2 * MAX_LINKS:
        return spans
    quick = min(
        (span for span in links if span.stage == "connected"),
        key=lambda span: span.end - span.begin,
    ).source
    return tuple(
        span
        for span in spans
        if span.source != quick or span.stage not in ("connected", "handshake")
    )


# ------------------------------------------------------------------------------------------------- Time series and runs


MAX_RUNS = 20
MAX_CURVES = 64  # Maximum number of logged metrics, and of evaluation metrics.
MAX_CHECKPOINTS = 100
KEPT_AFTER = 400  # Points per time series that are kept after the run has finished.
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
class History:
    """The time series, membership changes, checkpoints and earlier runs of one job.

    All times are Unix times on the broker's clock.
    """

    started: float = 0.0
    training_started: float = 0.0  # When training started, or 0 if it has not started yet.
    latest: float = 0.0  # Time of the latest event.
    # Cumulative number of committed samples. It does not decrease after a restore.
    samples: Series = ()
    workers: Series = ()
    loss: Series = ()
    step_seconds: Series = ()  # Restart mode with `State`.
    collective_rate: Series = ()  # Restart mode without `State`.
    # Metrics that the script logs.
    logged: Mapping[str, Series] = dataclasses.field(default_factory=dict)
    # Evaluation results, keyed by `name metric`.
    measured: Mapping[str, Series] = dataclasses.field(default_factory=dict)
    compared: int = 0  # Number of slots that were verified by redundant computation.
    changes: Changes = dataclasses.field(default_factory=Changes)
    checkpoints: tuple[tuple[float, CheckpointCommitted], ...] = ()
    earlier: tuple[Run, ...] = ()

    def apply(
        self,
        event: Event,
        before: Status,
        after: Status,
        *,
        time: float,
        trace: str = "",
        source: str = "",
    ) -> History:
        """Return the job's history updated with one event, given the job status before and after that event."""
        history = self
        if after.run != before.run:
            earlier = (
                (*self.earlier, self.summary(before))[-MAX_RUNS:] if before.run else self.earlier
            )
            history = History(started=time, earlier=earlier, checkpoints=self.checkpoints)
        changes = history.changes.apply(event, time, trace, source, _step(after))
        history = dataclasses.replace(history, latest=max(history.latest, time), changes=changes)
        match event:
            case StepsCommitted() if after.committed > before.committed:
                return _committed(history, event, after, after.committed - before.committed, time)
            case WorldChanged():
                size = len(event.members) if event.status == "running" else 0
                training_started = history.training_started or (time if size else 0.0)
                workers = add(history.workers, time, _step(after), size, burst=0.0)
                return dataclasses.replace(
                    history, training_started=training_started, workers=workers
                )
            case EvaluationFinished() if event.run == after.run:
                means = {
                    f"{event.name} {name}".strip(): value for name, value in event.means.items()
                }
                return dataclasses.replace(
                    history, measured=_append_points(history.measured, means, time, event.step)
                )
            case CheckpointCommitted():
                kept = tuple(c for c in history.checkpoints if c[1].checkpoint != event.checkpoint)
                return dataclasses.replace(
                    history, checkpoints=(*kept, (time, event))[-MAX_CHECKPOINTS:]
                )
            case CheckpointDeleted():
                kept = tuple(c for c in history.checkpoints if c[1].checkpoint != event.checkpoint)
                return dataclasses.replace(history, checkpoints=kept)
        return history

    def with_progress(self, before: NodeProgress, after: NodeProgress, time: float) -> History:
        """Return the history with the values that the heartbeats of a job in restart mode have newly reported."""
        step = after.step or 0
        loss = self.loss
        logged = self.logged
        for name, one in after.metrics.items():
            if one == before.metrics.get(name) or not math.isfinite(one.value):
                continue
            if name == "loss":
                loss = add(loss, time, one.step or 0, one.value)
            else:
                logged = _append_points(logged, {name: one.value}, time, one.step or 0)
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

    def downsampled(self) -> History:
        """Return the history with downsampled time series, to limit the memory that finished jobs use."""

        def thin(series: Series) -> Series:
            return (tuple(points_between(series, 0.0, math.inf, KEPT_AFTER)),) if series else ()

        return dataclasses.replace(
            self,
            samples=thin(self.samples),
            workers=thin(self.workers),
            loss=thin(self.loss),
            step_seconds=thin(self.step_seconds),
            collective_rate=thin(self.collective_rate),
            logged={name: thin(series) for name, series in self.logged.items()},
            measured={name: thin(series) for name, series in self.measured.items()},
        )

    def summary(self, status: Status) -> Run:
        """Return a summary of the current run."""
        points = points_between(self.loss, 0.0, math.inf, SUMMARY_POINTS)
        return Run(
            run=status.run,
            started=self.started,
            ended=self.latest,
            outcome=status.finished.outcome if status.finished else "interrupted",
            steps=status.committed if status.mode == "ring" else status.reported.step,
            samples=int(self.samples[0][-1].high) if self.samples else None,
            changes=max(len(self.changes.known) + self.changes.discarded - 1, 0),
            workers=int(max((p.high for level in self.workers for p in level), default=0)),
            loss=tuple(filter_increasing_steps(points)),
        )


def _step(status: Status) -> int:
    return status.committed if status.mode == "ring" else status.reported.step or 0


def _committed(
    history: History, event: StepsCommitted, status: Status, steps: int, time: float
) -> History:
    each = status.slots * (status.terms.micro_batch if status.terms else 0) or status.slots
    so_far = (history.samples[0][-1].high if history.samples else 0.0) + steps * each
    loss = history.loss
    if event.loss is not None and math.isfinite(event.loss):
        loss = add(loss, time, status.committed, event.loss)
    return dataclasses.replace(
        history,
        samples=add(history.samples, time, status.committed, so_far),
        loss=loss,
        logged=_append_points(history.logged, event.metrics, time, status.committed)
        if event.metrics
        else history.logged,
        compared=history.compared + event.compared,
    )


def _append_points(
    curves: Mapping[str, Series], values: Mapping[str, float], time: float, step: int
) -> Mapping[str, Series]:
    """Append one point to each named series.

    Non-finite values and names beyond `MAX_CURVES` are ignored.
    """
    more = dict(curves)
    for name, value in values.items():
        if math.isfinite(value) and (name in more or len(more) < MAX_CURVES):
            more[name] = add(more.get(name, ()), time, step, value)
    return more
