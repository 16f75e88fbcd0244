"""Changes of the world, each with its spans: who saw it, who decided, who computes what, how the ring went on.

All of it is on the log, so a change can be told of any job, wherever its nodes were. What only processes know (which
slot was computed again, how long a copy took) is in the traces: `reknit debug trace`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Literal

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
from reknit.runtime.formatting import counted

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
