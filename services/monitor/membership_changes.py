"""The membership changes of a run, with the timed stages that the dashboard shows for each.

They are derived from the event log alone, so they are available wherever the nodes ran. Details
that only the processes have, such as which slot was recomputed, are in the traces.

An *observation* is an event that reports a failure or a departure, such as `WorkerExited`. The
*evidence* is the list of reasons in a `WorldChanged`. It is shown only for the workers and nodes
that have no observation.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Literal

from reknit._utils.formatting import format_count
from reknit.events import (
    AgentLeft,
    Event,
    RingBroken,
    RingLinked,
    RingRecovered,
    ShardsPlanned,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)

MAX_CHANGES = 500
# Maximum number of recent observations that are kept for the next membership change.
MAX_OBSERVATIONS = 40
# Only this many workers, the slowest to connect, have their spans recorded.
MAX_WORKERS_WITH_SPANS = 12
# Only this many entries of a change's evidence are shown.
_MAX_EVIDENCE_SHOWN = 12
# Only this many of the workers that a change adds have their startup shown.
_MAX_STARTUPS_SHOWN = 3
_STARTUP_STAGES = 2  # Started and initialized.
# The version of a generation's first plan. Later ones are not part of the membership change.
_FIRST_PLAN = 1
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
    For example, the crash of a ring worker produces these spans::

        WorkerExited    detected               Held in `observations`.
        WorldChanged    decided                Creates the `Change`.
        ShardsPlanned   assigned
        RingLinked      connected, handshake   One pair for each worker.
        RingRecovered   first commit           Also sets `Change.recovered`.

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

    def apply(self, event: Event, time: float, trace: str, source: str, step: int) -> Changes:  # noqa: PLR0911 - One case per event type.
        """Return the history of membership changes updated with one event from the event log.

        Args:
            event: The next event of the run.
            time: The Unix time at which the event was stored.
            trace: The event's W3C `traceparent`, or an empty string.
            source: The publisher of the event.
            step: The number of committed steps at that time.
        """
        match event:
            case WorldChanged():
                return self._on_world_changed(event, time, trace, step)
            case ShardsPlanned() if event.version == _FIRST_PLAN:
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
            case WorkerCaughtUp():
                return self._on_caught_up(event, time)
        observation = _observation(event, time)
        if observation is not None:
            return self._add_observation(*observation)
        return self._track_joining(event, time)

    # ----------------------------------------------------------------------------- A new generation

    def _on_world_changed(self, event: WorldChanged, time: float, trace: str, step: int) -> Changes:
        before = self.recent[-1] if self.recent else None
        kind = _kind(event, before)
        seen = self._evidence_spans(event, time)
        shown = event.added[:_MAX_STARTUPS_SHOWN]
        startup = [span for name in shown for span in self.joining.get(name, ())]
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
            size=running_size(event),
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

        for evidence in event.evidence[:_MAX_EVIDENCE_SHOWN]:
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

    def _on_caught_up(self, event: WorkerCaughtUp, time: float) -> Changes:
        """Add a state transfer to the recent change that has admitted the worker, if any."""
        message = f"received the state of step {event.step}"
        span = ChangeSpan("synced", event.worker, time - event.seconds, time, message)
        for change in reversed(self.recent[-_OPEN_CHANGES:]):
            is_shown = event.worker in change.added[:_MAX_STARTUPS_SHOWN]
            if is_shown and span.begin - change.time <= OBSERVATION_WINDOW:
                return self._add_spans(change.generation, span)
        return self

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
        """Record the two startup stages of a worker, for the change that will admit it."""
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
            case _:
                return self
        return dataclasses.replace(
            self, joining={**self.joining, event.worker: startup[-_STARTUP_STAGES:]}
        )


def running_size(world: WorldChanged) -> int:
    """Return the number of workers that train in a membership."""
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
    """Keep the link spans of only the `MAX_WORKERS_WITH_SPANS` slowest workers.

    Each event adds the spans of at most one worker, so dropping the fastest one is enough.
    """
    links = [span for span in spans if span.stage in _LINK_STAGES]
    if len(links) <= 2 * MAX_WORKERS_WITH_SPANS:
        return spans
    connections = (span for span in links if span.stage == "connected")
    fastest = min(connections, key=lambda span: span.end - span.begin).source
    return tuple(span for span in spans if span.source != fastest or span.stage not in _LINK_STAGES)
