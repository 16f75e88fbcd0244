"""The membership service's decision function, which selects the package of a run's mode.

Events, heartbeats and disconnects only update the state. Decisions are made on ticks, so that
inputs that arrive together are decided together, and a relevant event requests an immediate tick.

A decision changes the log state only when its event is read back from the event log:

1. A `WorkerExited` arrives. `_on_event` records the exit, and requests a tick.
2. `_on_tick` returns a `WorldChanged`, which the service runner publishes.
3. The stored `WorldChanged` arrives, and `_on_event` records the new membership.

Ticks between steps 2 and 3 repeat the decision, and `decide_to_publish` drops the duplicates.
"""

from __future__ import annotations

from typing import TypeGuard

from msgspec.structs import replace

from reknit.bus.reducer_types import Decision, Disconnected, ReducerInput, Tick
from reknit.events import (
    Event,
    JobSubmitted,
    NodeHeartbeat,
    WorkerHeartbeat,
    WorkerRegistered,
    WorldChanged,
)
from reknit.events.heartbeats import RESTART_MODE_INTERVAL
from reknit.job.run.lifecycle import suspect_after

from . import common_events, runs
from .observations import LocalObservations
from .publications import COMPARED_EVENTS, decide_to_publish
from .restart import decide as restart
from .restart.state import RestartState
from .ring import decide as ring
from .ring import event_handlers as ring_events
from .ring.state import RingState
from .state import LogState, MembershipState, key_of

# Seconds from an event to the decision, so that events caused by the same fault are batched.
BATCH_DELAY = 0.001
# The most seconds between two ticks while `is_quiet` holds. This delays only long timeouts.
QUIET_TICK = 1.2
# The service receives only these events, which shortens the replay of a long job.
AREAS = (
    "job",
    "node",
    "worker",
    "world",
    "monitor.alert",
    "ring.broken",
    "ring.recovered",
    "shards.committed",
    "checkpoint.restored",
)
# The handlers receive these events even if they name another run. They open that run, advance the
# job's generation, or lead to the rejection of a worker.
_ACROSS_RUNS = JobSubmitted, WorldChanged, WorkerRegistered


def decide(
    state: MembershipState[LogState], input_: ReducerInput
) -> Decision[MembershipState[LogState]]:
    """Apply one input to a job's state, and return the events to publish and the probes to run."""
    local = state.local
    local.now = input_.now
    needs_tick = False
    probes = []
    match event := input_.event:
        case NodeHeartbeat() | WorkerHeartbeat():
            local.record_contact()
            if isinstance(event, NodeHeartbeat):
                needs_tick = local.record_node(event)
            elif _is_ring(state) and state.log_state.is_registered(key_of(event)):
                local.worker_heartbeats[event.worker] = event
                local.mark_alive(event.worker)
        case Tick():
            if input_.broker_time:  # It is 0 if the broker's time is unknown.
                local.clock_offset = input_.broker_time - input_.now
            return _on_tick(state)
        case Disconnected() if _is_ring(state):
            suspects = ring_events.on_disconnect(state, event)
            probes = ring.probe_workers(local, suspects, urgent=True)
            needs_tick = bool(suspects)
        case Disconnected() if _is_restart(state):
            probes = restart.on_disconnect(state, event)
        case Event():
            needs_tick = _on_event(state, event, input_)
    return Decision(state, actions=tuple(probes), wake=BATCH_DELAY if needs_tick else None)


def is_quiet(state: MembershipState[LogState]) -> bool:
    """Return whether all ranks of a job in restart mode run without any sign of failure."""
    if not _is_restart(state) or state.local.reachability_reports or state.local.disconnected:
        return False
    attempt = state.log_state.attempt
    return state.log_state.open and attempt is not None and attempt.keeps_all_ranks


def _is_restart(state: MembershipState[LogState]) -> TypeGuard[MembershipState[RestartState]]:
    return isinstance(state.log_state, RestartState)


def _is_ring(state: MembershipState[LogState]) -> TypeGuard[MembershipState[RingState]]:
    return isinstance(state.log_state, RingState)


def _on_tick(state: MembershipState[LogState]) -> Decision[MembershipState[LogState]]:
    if publications := runs.propose(state):
        return decide_to_publish(state, publications)
    if _is_ring(state):
        return ring.RingTick(state).decide() if state.log_state.open else ring.after_run(state)
    if _is_restart(state) and state.log_state.open:
        return restart.RestartTick(state).decide()
    return Decision(state)


def _on_event(state: MembershipState[LogState], event: Event, input_: ReducerInput) -> bool:
    """Apply an event of the log, and return whether it may affect a decision."""
    log_state = state.log_state
    # Even a stale event advances the sequence that the next compare-and-set must match.
    if is_relevant := isinstance(event, COMPARED_EVENTS):
        log_state.last_seqs[type(event)] = max(input_.seq, log_state.last_seq(type(event)))
    if isinstance(event, _ACROSS_RUNS) or getattr(event, "run", log_state.run) == log_state.run:
        is_relevant |= _apply_to_run(state, event, input_)
    return runs.apply(state, event, input_.broker_time) or is_relevant


def _apply_to_run(state: MembershipState[LogState], event: Event, input_: ReducerInput) -> bool:
    log_state = state.log_state
    clock = log_state.clock
    log_state.clock = at = max(clock, input_.broker_time)  # The clock may have been set back.
    is_accepted = True
    if isinstance(event, JobSubmitted) and not log_state.open and event.run != log_state.run:
        _start_run(state, event)
    elif _is_ring(state):
        is_accepted = ring_events.apply(state, event, input_.seq, input_.trace)
    else:
        is_accepted = common_events.apply(state, event, input_.seq)
    if not is_accepted:
        log_state.clock = clock  # Instances that skip an irrelevant event must still agree.

    if _is_restart(state) and state.log_state.open:
        return restart.apply(state, event, input_.seq, at) or is_accepted
    return is_accepted


def _start_run(state: MembershipState[LogState], spec: JobSubmitted) -> None:
    previous = state.log_state
    # The generation is a fencing token for all runs of the job. However, a run from a lost event
    # log publishes its last membership again, which another run's generation would make stale.
    generation = 0 if spec.continuation else previous.generation
    common = spec, generation, previous.last_seqs, previous.clock
    # Without the time of the latest heartbeat, the service would assume a local outage.
    state.local = LocalObservations(state.local.now, state.local.last_heartbeat)
    if spec.mode == "ring":
        state.log_state = RingState(*common, suspect=suspect_after(None, spec))
    else:
        faults = tuple(replace(fault, at=previous.clock + fault.at) for fault in spec.node_faults)
        state.log_state = RestartState(*common, node_faults=faults)
        state.local.heartbeat_interval = RESTART_MODE_INTERVAL
    if spec.resume:
        state.log_state.resumed_fingerprint = previous.dataset_fingerprint
