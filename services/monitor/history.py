"""The history of a job, derived from the event log: its curves, membership changes, checkpoints and earlier runs."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Literal

from reknit.events import (
    AgentLeft,
    CheckpointCommitted,
    CheckpointDeleted,
    EvaluationFinished,
    Event,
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
from reknit.runtime.formatting import counted
from reknit.status.status import Status

from .time_series import Point, Series, add, along_steps, between

# --------------------------------------------------------------------------------------------------- Membership changes
# All of it is on the log, so a change can be told of any job, wherever its nodes were. What only processes know (which
# slot was computed again, how long a copy took) is in the traces: `reknit debug trace`.


MOST_CHANGES = 500
MOST_SIGNS = 40  # of what was seen lately
MOST_LINKS = 12  # members of a ring whose linking is told: the slowest
FRESH = 30.0  # seconds for which a sign may belong to the next change

Kind = Literal["waits", "began", "lost", "joined", "left", "linked", "paused", "ended"]


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """Something that one process saw or did."""

    what: str  # `seen`, `decided`, `planned`, `linked`, `roll call`, `first commit`, …
    who: str  # the process that tells it
    begin: float  # seconds since the epoch
    end: float
    said: str = ""
    wrong: bool = False  # it tells of something that broke


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """One world after another."""

    generation: int
    time: float  # when it was on the log, seconds since the epoch
    kind: Kind
    reason: str
    step: int  # committed steps then
    size: int
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    planned: bool = False
    recovered: float | None = None  # seconds from the first notice to the next committed step
    trace: str = ""  # id of its trace
    spans: tuple[Span, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class Changes:
    """All of one run, the oldest first, and what may belong to the next."""

    known: tuple[Change, ...] = ()
    forgotten: int = 0  # older ones that are not kept
    signs: tuple[tuple[str, Span], ...] = ()  # what was seen lately of a worker or a node
    coming: Mapping[str, tuple[Span, ...]] = dataclasses.field(default_factory=dict)  # worker -> its way into the ring

    def see(self, event: Event, time: float, trace: str, source: str, step: int) -> Changes:
        """Take in one event of the log."""
        match event:
            case WorldChanged():
                return self._changed(event, time, trace, step)
            case ShardsPlanned() if event.version == 1:
                computing = sum(r.end > r.first for r in event.ranges)
                said = f"{counted(event.slots, 'slot')} for {counted(computing, 'worker')}"
                return self._tell(event.generation, Span("planned", source or "shards", time, time, said))
            case RingLinked():
                return self._linked(event, time)
            case RingRecovered():
                return self._recovered(event, time)
        sign = _sign(event, time)
        if sign is not None:
            return self._seen(*sign)
        return self._comes(event, time)

    # ------------------------------------------------------------------------------------------------ a new world

    def _changed(self, event: WorldChanged, time: float, trace: str, step: int) -> Changes:
        before = self.known[-1] if self.known else None
        kind = _kind(event, before)
        about = {*event.removed, *(e.about for e in event.evidence)}
        signs = [(name, span) for name, span in self.signs if time - span.begin <= FRESH and name in about]
        seen, told = [span for _, span in signs], {name for name, _ in signs}
        seen += [
            Span("evidence", e.observer or e.source, time, time, f"{e.about}: {e.detail or e.source}", wrong=True)
            for e in event.evidence[:MOST_LINKS]
            if e.about not in told
        ]
        way = [span for name in event.added[:3] for span in self.coming.get(name, ())]
        said = event.reason + (f"; {event.awaiting}" if event.awaiting else "")
        decided = Span("decided", event.decided_by.partition("-")[0] or "membership", time, time, said)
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
            spans=(*way, *sorted(seen, key=lambda span: span.begin), decided),
        )
        known = (*self.known, change)
        return dataclasses.replace(
            self,
            known=known[-MOST_CHANGES:],
            forgotten=self.forgotten + max(len(known) - MOST_CHANGES, 0),
            signs=(),
            coming={name: way for name, way in self.coming.items() if name not in event.added},
        )

    def _tell(self, generation: int, *spans: Span, recovered: float | None = None) -> Changes:
        """Add to the spans of a change."""
        for place in range(len(self.known) - 1, max(len(self.known) - 4, -1), -1):
            change = self.known[place]
            if change.generation == generation:
                change = dataclasses.replace(
                    change,
                    spans=_slowest((*change.spans, *spans)),
                    recovered=change.recovered if recovered is None else recovered,
                )
                return dataclasses.replace(self, known=(*self.known[:place], change, *self.known[place + 1 :]))
        return self

    def _linked(self, event: RingLinked, time: float) -> Changes:
        called = time - event.roll_call_seconds
        link = Span("linked", event.worker, called - event.link_seconds, called)
        return self._tell(event.generation, link, Span("roll call", event.worker, called, time, event.decision))

    def _recovered(self, event: RingRecovered, time: float) -> Changes:
        again = f", {counted(event.computed_again, 'slot')} computed again" if event.computed_again else ""
        span = Span("first commit", event.worker, time - event.seconds, time, f"step {event.step}{again}")
        return self._tell(event.generation, span, recovered=event.seconds)

    # ------------------------------------------------------------------------------------------ what leads to one

    def _seen(self, about: str, span: Span) -> Changes:
        newest = self.known[-1] if self.known else None
        if newest is not None and about in newest.removed and span.begin - newest.time <= FRESH:
            return self._tell(newest.generation, span)  # it is told late: the world went on without it
        return dataclasses.replace(self, signs=(*self.signs, (about, span))[-MOST_SIGNS:])

    def _comes(self, event: Event, time: float) -> Changes:
        match event:
            case WorkerStarted():
                span = Span("started", event.node, time, time, f"{event.worker}, pid {event.pid}")
                way: tuple[Span, ...] = (span,)
            case WorkerRegistered():
                way = self.coming.get(event.worker, ())
                way = (*way, Span("prepared", event.worker, way[-1].end if way else time, time, "imports, model"))
            case WorkerCaughtUp():
                way = self.coming.get(event.worker, ())
                said = f"received the state, caught up to step {event.step}"
                way = (*way, Span("learned", event.worker, time - event.seconds, time, said))
            case _:
                return self
        return dataclasses.replace(self, coming={**self.coming, event.worker: way[-3:]})


def _kind(event: WorldChanged, before: Change | None) -> Kind:
    if event.status == "finished":
        return "ended"
    if event.status == "paused":
        return "paused" if before is not None and before.kind != "waits" else "waits"
    if event.mode == "restart" and event.removed:
        return "lost"
    if before is None or before.size == 0:
        return "began"
    if event.removed:
        return "left" if event.planned else "lost"
    return "joined" if event.added else "linked"


def _sign(event: Event, time: float) -> tuple[str, Span] | None:  # noqa: PLR0911 - one a kind
    """What an event says for a change, and of whom."""
    match event:
        case WorkerDying() if not event.expected:
            return event.worker, Span("seen", event.node, time, time, f"{event.worker} is dying", wrong=True)
        case WorkerExited() if not event.expected:
            how = event.signal or f"exit code {event.code}"
            return event.worker, Span("seen", event.node, time, time, f"{event.worker} has ended: {how}", wrong=True)
        case WorkerFailed():
            said = f"{event.worker} failed: {event.error}"
            return event.worker, Span("seen", event.worker, time, time, said, wrong=True)
        case WorkerLeaving():
            return event.worker, Span("asked", event.worker, time, time, event.reason or "asks to leave")
        case RingBroken():
            said = f"lost its link to {event.peer}" + (f": {event.error}" if event.error else "")
            return event.peer, Span("seen", event.worker, time, time, said, wrong=True)
        case AgentLeft():
            return event.node, Span("seen", event.node, time, time, event.reason or "the node has left")
    return None


def _slowest(spans: tuple[Span, ...]) -> tuple[Span, ...]:
    """Leave out the members that were linked fastest if there are many."""
    links = [span for span in spans if span.what in ("linked", "roll call")]
    if len(links) <= 2 * MOST_LINKS:
        return spans
    quick = min((span for span in links if span.what == "linked"), key=lambda span: span.end - span.begin).who
    return tuple(span for span in spans if span.who != quick or span.what not in ("linked", "roll call"))


# ------------------------------------------------------------------------------------------------------ Curves and runs


MOST_RUNS = 20
MOST_CURVES = 64  # names that a script logs, or evaluations measure
MOST_CHECKPOINTS = 100
KEPT_AFTER = 400  # points of each curve once the run is over
IN_SHORT = 300  # points of the loss of a run that is over


@dataclasses.dataclass(frozen=True, slots=True)
class Run:
    """A run in short, to compare it with others."""

    run: str
    began: float  # seconds since the epoch; 0: not known
    ended: float  # of its newest event
    outcome: str
    steps: int
    samples: int
    changes: int  # of the world, its first one not counted
    workers: int  # most at one time
    loss: tuple[Point, ...]  # along its steps


@dataclasses.dataclass(frozen=True, slots=True)
class History:
    """One job. Times are the broker's, in seconds since the epoch."""

    began: float = 0.0
    trains: float = 0.0  # when its first ring was linked; 0: not yet
    newest: float = 0.0  # time of the newest event
    samples: Series = ()  # committed so far; grows, also where a run falls back
    workers: Series = ()
    loss: Series = ()
    logged: Mapping[str, Series] = dataclasses.field(default_factory=dict)  # what the script logs
    measured: Mapping[str, Series] = dataclasses.field(default_factory=dict)  # evaluations: `name metric`
    compared: int = 0  # slots that two workers computed alike
    changes: Changes = dataclasses.field(default_factory=Changes)
    checkpoints: tuple[tuple[float, CheckpointCommitted], ...] = ()
    earlier: tuple[Run, ...] = ()

    def see(  # noqa: PLR0911 - One case per event type.
        self, event: Event, before: Status, after: Status, *, time: float, trace: str = "", source: str = ""
    ) -> History:
        """Take in one event of the log; `before` and `after`: the job's status without it and with it."""
        history = self
        if after.run != before.run:
            earlier = (*self.earlier, self.in_short(before))[-MOST_RUNS:] if before.run else self.earlier
            history = History(began=time, earlier=earlier, checkpoints=self.checkpoints)
        if before.mode != after.mode == "ring":  # The ranks that were started before never trained.
            history = History(began=history.began, earlier=history.earlier, checkpoints=history.checkpoints)
        if isinstance(event, WorldChanged) and event.mode == "restart" and after.mode == "ring":
            return history
        changes = history.changes.see(event, time, trace, source, after.committed)
        history = dataclasses.replace(history, newest=max(history.newest, time), changes=changes)
        match event:
            case StepsCommitted() if after.committed > before.committed:
                return _committed(history, event, after, after.committed - before.committed, time)
            case WorldChanged():
                size = len(event.members) if event.status == "running" else 0
                trains = history.trains or (time if size else 0.0)
                workers = add(history.workers, time, after.committed, size, burst=0.0)
                return dataclasses.replace(history, trains=trains, workers=workers)
            case EvaluationFinished() if event.run == after.run:
                means = {f"{event.name} {name}".strip(): value for name, value in event.means.items()}
                return dataclasses.replace(history, measured=_more(history.measured, means, time, event.step))
            case CheckpointCommitted():
                kept = tuple(c for c in history.checkpoints if c[1].checkpoint != event.checkpoint)
                return dataclasses.replace(history, checkpoints=(*kept, (time, event))[-MOST_CHECKPOINTS:])
            case CheckpointDeleted():
                kept = tuple(c for c in history.checkpoints if c[1].checkpoint != event.checkpoint)
                return dataclasses.replace(history, checkpoints=kept)
        return history

    def thinned(self) -> History:
        """Return what a monitor keeps of a run that is over: it may know a thousand of them."""

        def thin(series: Series) -> Series:
            return (tuple(between(series, 0.0, math.inf, KEPT_AFTER)),) if series else ()

        return dataclasses.replace(
            self,
            samples=thin(self.samples),
            workers=thin(self.workers),
            loss=thin(self.loss),
            logged={name: thin(series) for name, series in self.logged.items()},
            measured={name: thin(series) for name, series in self.measured.items()},
        )

    def in_short(self, status: Status) -> Run:
        """Return the present run as those before it are kept."""
        points = between(self.loss, 0.0, math.inf, IN_SHORT)
        return Run(
            run=status.run,
            began=self.began,
            ended=self.newest,
            outcome=status.finished.outcome if status.finished else "interrupted",
            steps=status.committed,
            samples=int(self.samples[0][-1].high) if self.samples else 0,
            changes=max(len(self.changes.known) + self.changes.forgotten - 1, 0),
            workers=int(max((p.high for level in self.workers for p in level), default=0)),
            loss=tuple(along_steps(points)),
        )


def _committed(history: History, event: StepsCommitted, status: Status, steps: int, time: float) -> History:
    each = status.slots * (status.terms.micro_batch if status.terms else 0) or status.slots
    so_far = (history.samples[0][-1].high if history.samples else 0.0) + steps * each
    loss = history.loss
    if event.loss is not None and math.isfinite(event.loss):
        loss = add(loss, time, status.committed, event.loss)
    return dataclasses.replace(
        history,
        samples=add(history.samples, time, status.committed, so_far),
        loss=loss,
        logged=_more(history.logged, event.metrics, time, status.committed) if event.metrics else history.logged,
        compared=history.compared + event.compared,
    )


def _more(curves: Mapping[str, Series], values: Mapping[str, float], time: float, step: int) -> Mapping[str, Series]:
    """Return the curves with one more point each; names beyond the limit are left out."""
    more = dict(curves)
    for name, value in values.items():
        if math.isfinite(value) and (name in more or len(more) < MOST_CURVES):
            more[name] = add(more.get(name, ()), time, step, value)
    return more
