"""Chooses the trace of a membership change: that of the join that it completes, or a new one."""

from __future__ import annotations

import dataclasses

from reknit.events import (
    AgentLeft,
    Event,
    RingBroken,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerRegistered,
    WorkerStuck,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.service_runner.reducer_types import TraceStart

from .state import LocalObservations, LogState

LEAD = 0.001  # seconds between noticing something and saying it: what noticed it first still lies within its trace
PASSED = 10.0  # seconds after which the first word was of something that has passed: a worker that stood still goes on


def note(record: LogState, sight: LocalObservations, event: Event, trace: str, wall: float) -> LocalObservations:
    """Note the trace of a worker that comes, and when the first word was said of what makes the next world."""
    if isinstance(event, WorkerRegistered | WorkerCaughtUp):
        if not trace or sight.comes.get(event.worker) == trace:
            return sight
        return dataclasses.replace(sight, comes={**sight.comes, event.worker: trace})
    if wall and _tells(record, event):
        return dataclasses.replace(sight, since=wall if wall - sight.since > PASSED else min(sight.since, wall))
    return sight


def of_world(
    record: LogState, sight: LocalObservations, world: WorldChanged, dead: frozenset[str]
) -> tuple[str, TraceStart | None]:
    """The traceparent of the join that a world completes, or what its own trace begins with; neither: no story."""
    since = max(sight.since - LEAD, 0.0)
    if dead.intersection(world.removed):
        return "", TraceStart("worker.died", world.reason, since)
    if world.apart:
        return "", TraceStart("ring.split", world.reason, since)
    if record.breaks:
        return "", TraceStart("ring.broken", world.reason, since)
    if world.removed:
        return "", TraceStart("worker.left", since=since)
    if world.status != "running":
        return "", None
    comes = next((trace for member in world.members if (trace := sight.comes.get(member.worker))), "")
    return comes, None if comes else TraceStart("worker.joined" if world.added else "ring.changed")


def begun(sight: LocalObservations, world: WorldChanged) -> LocalObservations:
    """Forget what led to a world: the next one has a trace of its own."""
    inside = {m.worker for m in world.members} if world.status == "running" else set()
    return dataclasses.replace(
        sight, since=0.0, comes={worker: trace for worker, trace in sight.comes.items() if worker not in inside}
    )


def _tells(record: LogState, event: Event) -> bool:
    """True if this may be the first word of the next change; late news of a death that is settled are not."""
    match event:
        case RingBroken():
            return event in record.breaks
        case WorkerDying() | WorkerExited() | WorkerFailed() | WorkerLeaving() | WorkerStuck() | WorkerUnreachable():
            return (event.worker, event.incarnation) in record.lives
        case _:
            return isinstance(event, AgentLeft)
