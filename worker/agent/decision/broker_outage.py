"""The agent's decisions about broker outages: when to report one, and which events to republish after data loss."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from reknit.events import (
    Event,
    HostsListed,
    JobFinished,
    JobScaled,
    JobStopAsked,
    JobSubmitted,
    Member,
    ModeSelected,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerRegistered,
    WorldChanged,
    kind_of,
)

# -------------------------------------------------------------------------------------------------- Reporting an outage


REPORT_AFTER = 1.0
"""Seconds without a connection until it is said: a broker that is started again is back sooner."""


class OutageReporter:
    """Told four times a second whether the connection stands; answers what is to be said, empty for nothing."""

    def __init__(self) -> None:
        self._lost: float | None = None
        self._said = False

    def look(self, connected: bool, now: float) -> str:
        """Take in how the connection is."""
        if connected:
            told = f"the broker is back after {now - (self._lost or now):.0f} s" if self._said else ""
            self._lost, self._said = None, False
            return told
        self._lost = now if self._lost is None else self._lost
        if self._said or now - self._lost < REPORT_AFTER:
            return ""
        self._said = True
        return (
            "no connection to the broker: training and checkpoints continue, even if a worker dies; "
            "if a node is lost, this node waits until the broker is back"
        )


# ------------------------------------------------------------------------------------------------------ The event cache
# `remember` folds each event that is heard; `missing_events` compares what is remembered with what stands on another
# log and says what must be put there: the submission, the newest world, and who its members are. What is not remembered
# (the ledger, alerts, checkpoints) is lost; who proves anything from the log says so.


_HOLDS = JobScaled | HostsListed | JobStopAsked | ModeSelected
"""Wishes that hold until there is another one."""


@dataclasses.dataclass(frozen=True, slots=True)
class EventCache:
    """One run, as the log told it."""

    run: str  # its id
    spec: JobSubmitted | None = None  # how it was submitted; None: not heard yet
    over: bool = False  # it is finished
    world: WorldChanged | None = None  # the newest one
    wishes: Mapping[str, _HOLDS] = dataclasses.field(default_factory=dict)  # kind -> the newest event of it
    # worker -> its newest registration.
    registered: Mapping[str, WorkerRegistered] = dataclasses.field(default_factory=dict)
    # worker -> how its newest life ended, if it did.
    ended: Mapping[str, WorkerExited | WorkerDying] = dataclasses.field(default_factory=dict)


def remember(known: EventCache, event: Event) -> EventCache:  # noqa: PLR0911 - a table
    """Take in the next event of the log."""
    match event:
        case JobSubmitted(run=known.run) if known.spec is None:
            return EventCache(known.run, spec=event)
        case JobFinished(run=known.run):
            return dataclasses.replace(known, over=True)
        case WorldChanged(run=known.run) if known.world is None or event.generation > known.world.generation:
            return dataclasses.replace(known, world=event)
        case WorkerRegistered(run=known.run, worker=worker):
            before = known.registered.get(worker)
            if before is not None and event.incarnation < before.incarnation:
                return known
            return dataclasses.replace(known, registered={**known.registered, worker: event})
        case WorkerExited() | WorkerDying():
            return dataclasses.replace(known, ended={**known.ended, event.worker: event})
        case JobScaled() | HostsListed() | JobStopAsked() | ModeSelected() if known.spec is not None:
            return dataclasses.replace(known, wishes={**known.wishes, kind_of(event): event})
    return known


def missing_events(known: EventCache, there: Iterable[Event]) -> tuple[Event, ...]:
    """Return what another log must be told so that the run goes on from it, in this order; nothing if it has the run.

    Members are registered and said to have the state: should one have been learning, the ring's next roll call finds
    out. Those that ended meanwhile are registered too, and their end is told again, for who reads a registration after
    an exit does not connect the two.
    """
    if known.spec is None or known.world is None or known.over:
        return ()
    runs: dict[str, bool] = {}
    newest = 0
    for event in there:
        match event:
            case JobSubmitted(run=run):
                runs.setdefault(run, True)
            case JobFinished(run=run):
                runs[run] = False
            case WorldChanged(run=known.run, generation=generation):
                newest = max(newest, generation)
    if runs.get(known.run) and newest >= known.world.generation:
        return ()
    others = [run for run, alive in runs.items() if alive and run != known.run]
    why = f"run {known.run} of this job lives; the log that said so was lost"
    told: list[Event] = [JobFinished(run=run, outcome="stopped", reason=why) for run in others]
    if known.run not in runs:
        told += [known.spec, *known.wishes.values()]
    told.append(known.world)
    for member in known.world.members:
        registered, end = known.registered.get(member.worker), known.ended.get(member.worker)
        if registered is None or registered.incarnation != member.incarnation:
            continue  # nobody can be told of it; it is silent, or says itself that it is there
        told += [registered, _current(member, known.world)]
        if end is not None and end.incarnation == member.incarnation:
            told.append(end)
    return tuple(told)


def _current(member: Member, world: WorldChanged) -> WorkerCaughtUp:
    return WorkerCaughtUp(worker=member.worker, incarnation=member.incarnation, generation=world.generation, step=0)
