"""The shards service's decision logic, which assigns micro-batches and work items to workers.

An assignment takes effect only after it is stored in the event log. If the service is killed before
publishing an assignment, it recomputes the assignment after a restart. If two instances publish
concurrently, compare-and-set ensures that only one succeeds.
"""

from __future__ import annotations

import dataclasses

import xxhash

from reknit.bus.service_runner.reducer_types import (
    Decision,
    Publication,
    ReducerInput,
    Tick,
    not_yet_requested,
)
from reknit.events import (
    Event,
    LeaseGranted,
    NodeHeartbeat,
    ServerHeartbeat,
    ShardsPlanned,
    WorkerHeartbeat,
)
from reknit.job.leases import state as lease_state

from .leases import grant_leases
from .plans import next_plan
from .state import ShardsState, apply_event, apply_heartbeat


def decide(state: ShardsState, input_: ReducerInput) -> Decision[ShardsState]:
    """Apply an event, heartbeat or tick to a job's state, and return the events to publish.

    Nothing is published while the event log is being replayed at startup.
    """
    event = input_.event
    if isinstance(event, WorkerHeartbeat) and input_.live:
        return Decision(apply_heartbeat(state, event))
    if isinstance(event, WorkerHeartbeat | NodeHeartbeat | ServerHeartbeat):
        return Decision(state)
    if isinstance(event, Event):
        state = apply_event(state, event, input_.seq, input_.trace)
        state = _apply_to_leases(state, event, input_.seq)

    # A script may still process leased work items after the run has finished.
    is_done = state.over and not state.leases.leases
    if is_done or not input_.live:
        return Decision(state)

    plan, tracker = next_plan(state, input_.now, is_tick=isinstance(event, Tick))
    publications = []
    if plan is not None:
        publications.append(_plan_publication(state, plan))
    publications += grant_leases(state.leases, state.job, state.granted_seq)

    # Each input repeats the decision until its event is stored, so omit recently queued events.
    new, requested_at = not_yet_requested(publications, state.requested_at, input_.now)
    state = dataclasses.replace(state, tracker=tracker, requested_at=requested_at)
    if plan is not None and any(publication.event is plan for publication in new):
        return Decision(state, new, _describe_plan(plan))
    return Decision(state, new)


def is_quiet(state: ShardsState) -> bool:
    """Return whether a job has nothing to assign, so that ticks and heartbeats have no effect."""
    return state.world is None and not state.leases.leases


def _apply_to_leases(state: ShardsState, event: Event, seq: int) -> ShardsState:
    leases = lease_state.apply_event(state.leases, event)
    if leases is state.leases:
        return state
    if isinstance(event, LeaseGranted):  # A grant always creates a new object.
        state = dataclasses.replace(state, granted_seq=max(seq, state.granted_seq))
    return dataclasses.replace(state, leases=leases)


def _plan_publication(state: ShardsState, plan: ShardsPlanned) -> Publication:
    digest = xxhash.xxh3_64_hexdigest(
        repr([(share.worker, share.first, share.end) for share in plan.ranges]).encode()
    )
    message_id = f"plan/{state.job}/{plan.generation}/{plan.version}/{digest}"
    # Only the first plan is part of the membership change's trace. A rebalancing may follow hours
    # later.
    trace = state.world_trace if plan.version == 1 else ""
    return Publication(plan, message_id, expect_last=state.plan_seq, trace=trace)


def _describe_plan(plan: ShardsPlanned) -> str:
    ranges = ", ".join(
        f"{share.worker} {share.first}..{share.end - 1}"
        for share in plan.ranges
        if share.end > share.first
    )
    return f"plan {plan.generation}.{plan.version}: {ranges} ({plan.reason})"
