"""Assigns each change of a ring to a trace, so that a failure and its recovery share one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from reknit.events import (
    Evidence,
    WorldChanged,
)
from reknit.job.status.incidents import trace_name
from reknit.services.membership.state import MembershipState

from .state import RingState

# The name of an evicted worker's span, by its first evidence. The default is "unresponsive".
_SPANS_OF_EVIDENCE = {
    "exit": "raised an exception",
    "refused": "refused a connection",
    "verification": "failed an audit",
    "join": "replaced",
    "progress": "hung",
}


def incident_trace(state: MembershipState[RingState]) -> str:
    """Return the name of the trace to which a failure would belong now, or "" if there is none."""
    world = state.log_state.world
    if world and world.status == "running":
        return trace_name(world.run, world.generation)
    return state.local.failure_trace


def trace_for_change(
    state: MembershipState[RingState], world: WorldChanged, dead: Mapping[str, Sequence[Evidence]]
) -> dict[str, Any]:
    """Return the fields of a `Publication` that select the trace and the spans of a change."""
    log_state, local = state.log_state, state.local
    if log_state.members and world.follows_ring_failure and (dead or log_state.status == "running"):
        span = "evict workers" if world.removed else "rebuild the ring"
        return {
            "trace_name": incident_trace(state),
            "new_trace": "incident (failure)",  # The monitor sees none during a graceful pause.
            "span": span if world.status == "running" else "evict and pause",
            "error": world.reason,
            "failed": tuple(dict.fromkeys(_unreported_failures(state, dead))),
        }
    error = world.reason if log_state.breaks else ""  # An admission may also repair a broken link.
    if world.added and local.failure_trace:
        return {"trace_name": local.failure_trace, "span": "admit replacement", "error": error}
    if world.removed:
        return {"new_trace": "worker.left", "span": "remove workers"}
    if world.status != "running":
        return {}
    traces = filter(None, (local.join_traces.get(member.worker) for member in world.members))
    return {
        "trace": next(traces, ""),
        "new_trace": "worker.joined" if world.added else "ring.changed",
        "span": "admit workers" if world.added else "rebuild the ring",
        "error": error,
    }


def _unreported_failures(
    state: MembershipState[RingState], dead: Mapping[str, Sequence[Evidence]]
) -> Iterator[tuple[str, str]]:
    """Yield the subject and the name of a span for each death that no agent has reported."""
    log_state, local = state.log_state, state.local
    for member in log_state.members:
        if member.worker not in dead:
            continue
        first = dead[member.worker][0]
        if log_state.has_left(member.node) or local.is_gone(member.node):
            yield f"node {member.node}", "lost"
        elif first.source not in ("exit", "dying") or first.observer == member.worker:
            yield f"worker {member.worker}", _SPANS_OF_EVIDENCE.get(first.source, "unresponsive")
