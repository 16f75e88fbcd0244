"""Assigns each membership change to the trace of a joining worker, or to a new trace."""

from __future__ import annotations

from reknit._utils import frozen
from reknit.bus.reducer_types import TraceStart
from reknit.events import (
    AgentLeft,
    Event,
    ProcessStateChanged,
    RingBroken,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerRegistered,
    WorkerUnreachable,
    WorldChanged,
)

from .local_state import LocalObservations, PendingTraces
from .state import LogState

# Seconds by which a trace starts before its first event, so that it includes the detection.
START_MARGIN = 0.001
# Seconds after which an event that caused no membership change no longer starts the next trace.
STALE_AFTER = 10.0


def record_trace_cause(
    log_state: LogState, local: LocalObservations, event: Event, trace: str, published_at: float
) -> LocalObservations:
    """Record a joining worker's trace, or the time of the first cause of a membership change.

    `trace` is the event's traceparent, or empty. `published_at` is its wall-clock time, or 0 if
    that is unknown.
    """
    if isinstance(event, WorkerRegistered):
        if not trace or local.traces.joins.get(event.worker) == trace:
            return local
        joins = {**local.traces.joins, event.worker: trace}
        return frozen.replace(local, traces=PendingTraces(joins, local.traces.started_at))
    if published_at and _may_cause_change(log_state, event):
        started_at = local.traces.started_at
        if started_at is None or published_at - started_at > STALE_AFTER:
            started_at = published_at
        traces = PendingTraces(local.traces.joins, min(started_at, published_at))
        return frozen.replace(local, traces=traces)
    return local


def trace_for_change(
    log_state: LogState, local: LocalObservations, world: WorldChanged, dead: frozenset[str]
) -> tuple[str, TraceStart | None]:
    """Return the distributed trace to which a membership change belongs.

    The result is `(traceparent, None)` to continue a joining worker's trace, `("", start)` to start
    a new trace, or `("", None)` for neither. These are `Publication.trace` and `new_trace`.
    """
    if start := _trace_of_disruption(log_state, local, world, dead):
        return "", start
    if world.status != "running":
        return "", None

    for member in world.members:
        if trace := local.traces.joins.get(member.worker):
            return trace, None
    name = "worker.joined" if world.added else "ring.changed"
    return "", TraceStart(name)


def _trace_of_disruption(
    log_state: LogState, local: LocalObservations, world: WorldChanged, dead: frozenset[str]
) -> TraceStart | None:
    """Return the trace to start if the ring has lost a worker or a link.

    Only a new event replaces a stale start time. The trace of a failure that no event reports can
    therefore start too early, which affects no decision.
    """
    since = 0.0  # The default of `TraceStart`, for an unknown start.
    if local.traces.started_at is not None:
        since = local.traces.started_at - START_MARGIN
    if dead.intersection(world.removed):
        return TraceStart("worker.died", world.reason, since)
    if world.partitioned:
        return TraceStart("ring.split", world.reason, since)
    if log_state.breaks:
        return TraceStart("ring.broken", world.reason, since)
    if world.removed:
        return TraceStart("worker.left", since=since)
    return None


def reset(local: LocalObservations, world: WorldChanged) -> LocalObservations:
    """Reset the tracing state, so that the next membership change gets a separate trace."""
    join_traces = dict(local.traces.joins)
    if world.status == "running":
        for member in world.members:
            join_traces.pop(member.worker, None)
    return frozen.replace(local, traces=PendingTraces(join_traces))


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
            | ProcessStateChanged()
            | WorkerUnreachable()
        ):
            return (event.worker, event.incarnation) in log_state.member_keys
        case _:
            return isinstance(event, AgentLeft)
