"""Assigns each membership change to a distributed trace: either that of a joining worker, or a new trace."""

from __future__ import annotations

from reknit._utils import frozen
from reknit.bus.service_runner.reducer_types import TraceStart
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

from .state import LocalObservations, LogState

# Seconds by which a trace starts before its first event, so that it includes the detection.
START_MARGIN = 0.001
# Seconds after which an event that caused no membership change no longer starts the next trace.
STALE_AFTER = 10.0


def record_trace_cause(
    log_state: LogState, local: LocalObservations, event: Event, trace: str, wall: float
) -> LocalObservations:
    """Record the trace of a joining worker, or the time of the first event that leads to a membership change."""
    if isinstance(event, WorkerRegistered | WorkerCaughtUp):
        if not trace or local.join_traces.get(event.worker) == trace:
            return local
        return frozen.replace(local, join_traces={**local.join_traces, event.worker: trace})
    if wall and _may_cause_change(log_state, event):
        return frozen.replace(
            local, since=wall if wall - local.since > STALE_AFTER else min(local.since, wall)
        )
    return local


def trace_for_change(
    log_state: LogState, local: LocalObservations, world: WorldChanged, dead: frozenset[str]
) -> tuple[str, TraceStart | None]:
    """Return the distributed trace to which a membership change belongs.

    The result is a pair: the traceparent of a joining worker's existing trace, or the description
    of a new trace to start. Both are empty if the change is not traced.
    """
    since = max(local.since - START_MARGIN, 0.0)
    if dead.intersection(world.removed):
        return "", TraceStart("worker.died", world.reason, since)
    if world.partitioned:
        return "", TraceStart("ring.split", world.reason, since)
    if log_state.breaks:
        return "", TraceStart("ring.broken", world.reason, since)
    if world.removed:
        return "", TraceStart("worker.left", since=since)
    if world.status != "running":
        return "", None
    join_trace = next(
        (trace for member in world.members if (trace := local.join_traces.get(member.worker))), ""
    )
    return join_trace, None if join_trace else TraceStart(
        "worker.joined" if world.added else "ring.changed"
    )


def reset(local: LocalObservations, world: WorldChanged) -> LocalObservations:
    """Reset the tracing state after a membership change, so that the next change gets its own trace."""
    inside = {m.worker for m in world.members} if world.status == "running" else set()
    return frozen.replace(
        local,
        since=0.0,
        join_traces={
            worker: trace for worker, trace in local.join_traces.items() if worker not in inside
        },
    )


def _may_cause_change(log_state: LogState, event: Event) -> bool:
    """Return whether an event may lead to the next membership change.

    Late reports about former members do not.
    """
    match event:
        case RingBroken():
            return event in log_state.breaks
        case (
            WorkerDying()
            | WorkerExited()
            | WorkerFailed()
            | WorkerLeaving()
            | WorkerStuck()
            | WorkerUnreachable()
        ):
            return (event.worker, event.incarnation) in log_state.member_keys
        case _:
            return isinstance(event, AgentLeft)
