"""The membership service's reducer, which maps a state and an input to a new state and actions.

Events, heartbeats and disconnect notifications only update the state. Decisions are made on ticks:
which workers have failed, whether the run has ended, the next membership, and which workers to
probe. Inputs that arrive together are thus decided together. A relevant event requests an immediate
tick.

A decision changes `LogState` only when its event is read back from the event log. For example:

1. A `WorkerExited` arrives. `_on_event` records the exit and requests a tick.
2. `_on_tick` returns a `WorldChanged` without that worker, which the service runner publishes.
3. The stored `WorldChanged` arrives as an input, and `_on_event` records the new membership.

Ticks between steps 2 and 3 repeat the decision, and `decide_to_publish` drops the duplicates.

Timeouts use an input's `now`, the local monotonic clock. Decisions on which all instances must
agree use its `broker_time`. Its `publisher_time` is used only for traces.
"""

from __future__ import annotations

import dataclasses

from reknit.bus.reducer_types import Decision, Disconnected, ReducerInput, Tick
from reknit.events import Event, JobFinished, NodeHeartbeat, ServerHeartbeat, WorkerHeartbeat

from . import runs, tracing
from .event_handlers import apply_event
from .local_state import LivenessEvidence, LocalObservations
from .observation_updates import apply_heartbeats, note_event, record_disconnect
from .observations import has_reachability_changed
from .probes import probe_workers
from .publications import decide_to_publish, finished_event, world_event
from .restart import decide as restart_mode
from .restart import event_handlers as restart_events
from .restart import growth
from .ring.decide import RingTick, final_membership
from .state import MembershipState
from .state_updates import update_local

# Seconds from an event to the decision, so that events caused by the same fault are batched.
BATCH_DELAY = 0.001
# Maximum seconds between two decisions while `is_quiet` holds. Fewer ticks save CPU time, and delay
# only long timeouts, because a relevant event requests its own tick.
QUIET_TICK = 1.2
# The maximum number of heartbeats that are applied together.
HEARTBEAT_BATCH = 256


def decide(state: MembershipState, input_: ReducerInput) -> Decision[MembershipState]:
    """Apply one input to a job's state, and return the events to publish and the probes to run."""
    event = input_.event
    if isinstance(event, ServerHeartbeat):
        # Reduction servers are not members. The workers handle their failures.
        return Decision(state)
    if isinstance(event, WorkerHeartbeat | NodeHeartbeat):
        return _on_heartbeat(state, event, input_.now)

    state = _flush_pending_heartbeats(state)
    if isinstance(event, Tick):
        if input_.broker_time:  # The value is 0 if the broker's time is unknown.
            state = update_local(state, clock_offset=input_.broker_time - input_.now)
        return _on_tick(state, input_.now)
    if isinstance(event, Disconnected):
        return _on_disconnect(state, event, input_.now)
    return _on_event(state, event, input_)


def is_quiet(state: MembershipState) -> bool:
    """Return whether all ranks of a job in restart mode are running, without any sign of failure.

    Only long timeouts, such as that of a hang, can expire in this state.
    """
    attempt = state.log_state.attempts.latest
    if attempt is None or state.log_state.finish_event is not None:
        return False
    if state.local.liveness.reachability_reports or state.local.liveness.disconnected:
        return False
    return attempt.keeps_all_ranks


def _on_heartbeat(
    state: MembershipState, heartbeat: WorkerHeartbeat | NodeHeartbeat, now: float
) -> Decision[MembershipState]:
    pending = (*state.pending_heartbeats, (heartbeat, now))
    state = dataclasses.replace(state, pending_heartbeats=pending)

    # A changed reachability report needs a prompt decision. Other heartbeats wait for the next
    # tick or event.
    if isinstance(heartbeat, NodeHeartbeat) and has_reachability_changed(state.local, heartbeat):
        return Decision(_flush_pending_heartbeats(state), wake=BATCH_DELAY)
    if len(pending) >= HEARTBEAT_BATCH:
        state = _flush_pending_heartbeats(state)
    return Decision(state)


def _on_disconnect(
    state: MembershipState, client: Disconnected, now: float
) -> Decision[MembershipState]:
    if state.log_state.mode == "restart":
        return restart_mode.on_disconnect(state, client, now)

    local, processes = record_disconnect(
        state.log_state, state.local, client.client_id, client.name, now
    )
    state = dataclasses.replace(state, local=local)
    if not processes:
        return Decision(state)
    state, probes = probe_workers(state, processes, now, urgent=True)
    return Decision(state, actions=probes, wake=BATCH_DELAY)


def _flush_pending_heartbeats(state: MembershipState) -> MembershipState:
    if not state.pending_heartbeats:
        return state
    return dataclasses.replace(
        state,
        local=apply_heartbeats(state.log_state, state.local, state.pending_heartbeats),
        pending_heartbeats=(),
    )


def _on_event(
    state: MembershipState, event: Event, input_: ReducerInput
) -> Decision[MembershipState]:
    """Pass an event through all handlers, and request a tick if it has changed the state.

    Each handler returns the object that it received if the event has no effect, so an identity test
    detects a change.
    """
    log_state = apply_event(state.log_state, event, input_.seq, input_.broker_time)
    log_state = restart_events.apply(log_state, event, input_.seq)
    # `growth` measures durations between events, but the broker's clock may have been set back.
    nondecreasing_time = max(input_.broker_time, log_state.clock)
    log_state = growth.apply(state.log_state, log_state, event, nondecreasing_time)
    requests = runs.apply(state.runs, log_state, event, input_.seq, input_.broker_time)
    if requests is not state.runs:
        state = dataclasses.replace(state, runs=requests)
    elif log_state is state.log_state:
        return Decision(state)

    local = note_event(log_state, state.local, event, input_.now)
    local = tracing.record_trace_cause(log_state, local, event, input_.trace, input_.publisher_time)
    if log_state.run != state.log_state.run:
        # A new run starts without timers or evidence. Only the time of the latest heartbeat is
        # kept, because the service would otherwise assume that it has lost the broker.
        local = LocalObservations(LivenessEvidence(last_heartbeat=local.liveness.last_heartbeat))
    return Decision(dataclasses.replace(state, log_state=log_state, local=local), wake=BATCH_DELAY)


def _on_tick(state: MembershipState, now: float) -> Decision[MembershipState]:
    """Decide on requested runs first, and then delegate an open run to its mode's package."""
    log_state = state.log_state
    proposal = runs.propose(state.runs, log_state, state.local.broker_time(now))
    if isinstance(proposal, JobFinished):
        return decide_to_publish(state, [finished_event(state, proposal)], now, proposal.reason)
    if proposal:
        return decide_to_publish(state, proposal, now, "a launcher has requested a run")

    if log_state.spec is None:
        return Decision(state)
    if log_state.finish_event is not None:
        world = final_membership(state)
        publications = [] if world is None else [world_event(state, world)]
        return decide_to_publish(state, publications, now, "the run has ended")
    if log_state.mode == "restart":
        return restart_mode.on_tick(state, now)
    return RingTick(state, now).decide()
