"""The agent's decisions about broker outages: when to report one, and which events to republish after data loss."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from reknit.checkpoint.manifest import run_of
from reknit.events import (
    CheckpointCommitted,
    Event,
    HostsListed,
    JobFinished,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    Member,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerRegistered,
    WorldChanged,
    kind_of,
)

# -------------------------------------------------------------------------------------------------- Reporting an outage


REPORT_AFTER = 1.0
"""Seconds without a broker connection before the outage is reported. A broker restart takes less time."""


class OutageReporter:
    """Produces console messages when the connection to the broker is lost and when it is restored."""

    def __init__(self) -> None:
        self._lost: float | None = None
        self._reported = False

    def poll(self, connected: bool, now: float) -> str:
        """Record whether the broker is connected, and return a console message about an outage, or an empty string."""
        if connected:
            message = f"the broker is back after {now - (self._lost or now):.0f} s" if self._reported else ""
            self._lost, self._reported = None, False
            return message
        self._lost = now if self._lost is None else self._lost
        if self._reported or now - self._lost < REPORT_AFTER:
            return ""
        self._reported = True
        return (
            "no connection to the broker: training and checkpoints continue, but after the loss of a node (or, in "
            "restart mode, of a rank) this node waits until the broker is back"
        )


# ------------------------------------------------------------------------------------------------------ The event cache
# `cache_event` adds each received event to the cache. `missing_events` compares the cache with the broker's event log
# and returns the events to republish: the submission, the latest membership and its members' registrations. Events that
# are not cached (sample ledger, alerts, checkpoints) are lost, and tools that verify a run from the log report the gap.


_STANDING_REQUEST = JobScaled | HostsListed | JobStopRequested
"""Job-level requests, such as scaling or stopping, that stay in effect until one of the same kind replaces them."""


@dataclasses.dataclass(frozen=True, slots=True)
class EventCache:
    """The events of one run that an agent needs to restore a lost event log."""

    run: str  # ID of the run.
    spec: JobSubmitted | None = None  # The job's submission; None until it has been received.
    over: bool = False  # Whether the run has finished.
    world: WorldChanged | None = None  # The latest membership.
    requests: Mapping[str, _STANDING_REQUEST] = dataclasses.field(default_factory=dict)  # Latest request of each kind.
    # The latest registration of each worker.
    registered: Mapping[str, WorkerRegistered] = dataclasses.field(default_factory=dict)
    # The latest exit of each worker that has exited.
    ended: Mapping[str, WorkerExited | WorkerDying] = dataclasses.field(default_factory=dict)


def cache_event(known: EventCache, event: Event) -> EventCache:  # noqa: PLR0911 - One return per event type.
    """Return the event cache updated with the next event from the event log."""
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
        case JobScaled() | HostsListed() | JobStopRequested() if known.spec is not None:
            return dataclasses.replace(known, requests={**known.requests, kind_of(event): event})
    return known


def missing_events(known: EventCache, stored: Iterable[Event], *, leaving: bool = False) -> tuple[Event, ...]:
    """Return the cached events that the broker has lost, in the order in which to republish them.

    The result registers every member worker again and marks it as up to date. If a worker was still syncing state, the
    workers detect that when they next rebuild the ring. For a member that has exited, the exit event is repeated after
    the registration, because consumers ignore an exit that precedes the registration.

    If another run was submitted to the empty log, it is stopped, and its launchers join this run. A node that is
    `leaving` gives way instead, because the other run may be the resubmission that replaces it. If the other run has
    already committed a checkpoint, this node is the outdated one, and its own run is stopped.
    """
    if known.spec is None or known.over:
        return ()
    runs: dict[str, bool] = {}
    saved: set[str] = set()
    successors: set[str] = set()
    latest = 0
    for event in stored:
        match event:
            case JobSubmitted(run=run):
                runs.setdefault(run, True)
                if event.resume_run == known.run:
                    successors.add(run)
            case CheckpointCommitted(checkpoint=checkpoint):
                saved.add(run_of(checkpoint))
            case JobFinished(run=run):
                runs[run] = False
            case WorldChanged(run=known.run, generation=generation):
                latest = max(latest, generation)
    others = [run for run, alive in runs.items() if alive and run != known.run]
    if not others and runs.get(known.run) and (known.world is None or latest >= known.world.generation):
        return ()
    if runs.get(known.run) is False or (others and leaving):
        return ()
    if newer := [run for run in runs if run in saved and (run in others or run in successors)]:
        return (JobFinished(run=known.run, outcome="stopped", reason=f"run {newer[-1]} has replaced this run"),)
    why = f"run {known.run} of this job is still active; its event log was lost"
    missing: list[Event] = [JobFinished(run=run, outcome="stopped", reason=why, successor=known.run) for run in others]
    if others or known.run not in runs:  # Services that have followed another run have ignored this one.
        missing += [known.spec, *known.requests.values()]
    return (*missing, *(() if known.world is None else _membership_events(known, known.world)))


def _membership_events(known: EventCache, world: WorldChanged) -> list[Event]:
    missing: list[Event] = [world]
    for member in world.members:
        registered, end = known.registered.get(member.worker), known.ended.get(member.worker)
        if registered is None or registered.incarnation != member.incarnation:
            continue  # The member must register itself again, or it is detected as unresponsive.
        missing += [registered, _caught_up_event(member, world)]
        if end is not None and end.incarnation == member.incarnation:
            missing.append(end)
    return missing


def _caught_up_event(member: Member, world: WorldChanged) -> WorkerCaughtUp:
    return WorkerCaughtUp(worker=member.worker, incarnation=member.incarnation, generation=world.generation, step=0)
