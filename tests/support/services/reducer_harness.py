"""Drives a reducer without a broker, and feeds its published events back to it as the service
runner does.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, Generic, TypeVar

from reknit.bus.reducer_types import Decision, Publication, ReducerInput, Tick
from reknit.events import AnyHeartbeat, Event, kind_of

S = TypeVar("S")


@dataclasses.dataclass
class ReducerHarness(Generic[S]):
    """A reducer with an in-memory event log for one job.

    `publish` appends events from other publishers, and `tick` advances the time. The reducer's own
    events are stored under the broker's rules (deduplication by ID and compare-and-set) and then
    passed back to it. If `lose` is set, they are dropped.
    """

    decide: Callable[[S, ReducerInput], Decision[S]]
    state: S
    now: float = 100.0
    job: str = "j"
    lose: bool = False
    log: list[tuple[Event, str]] = dataclasses.field(default_factory=list)
    published: list[Publication] = dataclasses.field(default_factory=list)
    done: list[Any] = dataclasses.field(default_factory=list)

    def publish(self, *events: Event) -> list[Publication]:
        before = len(self.published)
        for event in events:
            self._append(event, f"id-{len(self.log)}")
        return self.published[before:]

    def heartbeat(self, *heartbeats: AnyHeartbeat) -> None:
        for pulse in heartbeats:
            self._deliver(ReducerInput(self.job, pulse, self.now))

    def tick(self, seconds: float = 0.25, every: float = 0.25) -> list[Publication]:
        before = len(self.published)
        end = self.now + seconds
        while self.now < end - 1e-9:
            self.now += every
            self._deliver(ReducerInput(self.job, Tick(), self.now))
        return self.published[before:]

    def replayed(self, fresh: S) -> S:
        """Replay the event log into the state `fresh`, as a restarted service does, and return the
        result.
        """
        for seq, (event, id_) in enumerate(self.log, start=1):
            decision = self.decide(
                fresh, ReducerInput(self.job, event, self.now, seq, live=False, trace="t", id=id_)
            )
            assert isinstance(decision, Decision)
            fresh = decision.state
        return fresh

    def restart(self, fresh: S) -> None:
        """Simulate a restart of the service."""
        self.state = self.replayed(fresh)

    def events(self, kind: type) -> list[Any]:
        return [event for event, _ in self.log if isinstance(event, kind)]

    def _append(self, event: Event, id_: str) -> None:
        self.log.append((event, id_))
        self._deliver(ReducerInput(self.job, event, self.now, seq=len(self.log), id=id_, trace="t"))

    def _deliver(self, reducer_input: ReducerInput) -> None:
        decision = self.decide(self.state, reducer_input)
        self.state = decision.state
        self.done += decision.actions
        for out in decision.publications:
            self.published.append(out)
            if not self.lose:
                self._store(out)

    def _store(self, out: Publication) -> None:
        assert isinstance(out.event, Event)
        if any(id_ == out.id for _, id_ in self.log):
            return
        last = max(
            (i for i, (e, _) in enumerate(self.log, 1) if kind_of(e) == kind_of(out.event)),
            default=0,
        )
        if out.expect_last is None or out.expect_last == last:
            self._append(out.event, out.id)
