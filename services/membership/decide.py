"""The membership service's decision function, and the events that concern both modes.

Events, heartbeats and disconnects only update the state. Decisions are made on ticks, so that
inputs that arrive together are decided together, and a relevant event requests an immediate tick.

A decision changes the log state only when its event is read back from the event log:

1. A `WorkerExited` arrives. `_on_event` records the exit, and requests a tick.
2. `_on_tick` returns a `WorldChanged`, which the service runner publishes.
3. The stored `WorldChanged` arrives, and `_on_event` records the new membership.

Ticks between steps 2 and 3 repeat the decision, and `decide_to_publish` drops the duplicates.
"""

from __future__ import annotations

from msgspec.structs import replace

from reknit.bus.reducer_types import Decision, Disconnected, ReducerInput, Tick
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    DrainRequested,
    Event,
    HostsListed,
    JobFinished,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    NodeHeartbeat,
    NodeQuarantined,
    NodeReady,
    TargetsSet,
    WorkerExited,
    WorkerHeartbeat,
    WorkerStarted,
    WorldChanged,
)
from reknit.events.heartbeats import INTERVAL, RESTART_MODE_INTERVAL
from reknit.job.run.lifecycle import is_stale_leave, suspect_after

from . import runs
from .observations import LocalObservations, node_key
from .publications import decide_to_publish, publication
from .restart import decide as restart
from .ring import decide as ring
from .ring import event_handlers as ring_events
from .ring.registration import dataset_fingerprint
from .state import LogState, MembershipState, Node
from .targets import largest_share, match_hosts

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


def decide(state: MembershipState, input_: ReducerInput) -> Decision[MembershipState]:
    """Apply one input to a job's state, and return the events to publish and the probes to run."""
    log_state, local = state.log_state, state.local
    local.now = input_.now
    needs_tick = False
    probes = []
    match event := input_.event:
        case NodeHeartbeat() | WorkerHeartbeat():
            local.heartbeat_interval = INTERVAL if log_state.is_ring else RESTART_MODE_INTERVAL
            local.record_contact()
            if isinstance(event, NodeHeartbeat):
                needs_tick = local.record_node(event)
            elif log_state.is_registered((event.worker, event.incarnation)):
                local.worker_heartbeats[event.worker] = event
                local.mark_alive(event.worker)
        case Tick():
            if input_.broker_time:  # It is 0 if the broker's time is unknown.
                local.clock_offset = input_.broker_time - input_.now
            return _on_tick(state)
        case Disconnected() if log_state.is_ring:
            suspects = ring_events.on_disconnect(state, event)
            probes = ring.probe_workers(local, suspects, urgent=True)
            needs_tick = bool(suspects)
        case Disconnected():
            probes = restart.on_disconnect(state, event)
        case Event():
            needs_tick = _on_event(state, event, input_)
    return Decision(state, actions=tuple(probes), wake=BATCH_DELAY if needs_tick else None)


def is_quiet(state: MembershipState) -> bool:
    """Return whether all ranks of a job in restart mode run without any sign of failure."""
    attempt = state.log_state.attempts.latest
    if not attempt or state.local.reachability_reports or state.local.disconnected:
        return False
    return state.log_state.open and attempt.keeps_all_ranks


def _on_tick(state: MembershipState) -> Decision[MembershipState]:
    log_state = state.log_state
    proposal = runs.propose(state)
    if isinstance(proposal, JobFinished):
        return decide_to_publish(state, [publication(state, proposal)], proposal.reason)
    if proposal:
        return decide_to_publish(state, proposal, "a launcher has requested a run")
    if log_state.open:
        return (ring.RingTick if log_state.is_ring else restart.RestartTick)(state).decide()
    if world := ring.final_membership(state):
        return decide_to_publish(state, [publication(state, world)], "the run has ended")
    return Decision(state)


def _on_event(state: MembershipState, event: Event, input_: ReducerInput) -> bool:
    """Apply an event of the log, and return whether it may affect a decision."""
    log_state = state.log_state
    # Even a stale event advances the sequence that the next compare-and-set must match.
    is_relevant = isinstance(
        event, JobSubmitted | WorldChanged | TargetsSet | JobScaled | DrainRequested
    )
    if is_relevant:
        log_state.last_seqs[type(event)] = max(input_.seq, log_state.last_seq(type(event)))

    clock = log_state.clock
    log_state.clock = at = max(clock, input_.broker_time)  # The clock may have been set back.
    if _apply(state, event, input_.seq):
        is_relevant = True
        ring_events.record_join_trace(state, input_)
    else:
        log_state.clock = clock  # Instances that skip an irrelevant event must still agree.

    log_state = state.log_state  # A submission replaces it.
    if log_state.open and not log_state.is_ring:
        is_relevant |= restart.apply(state, event, input_.seq, at)
    return runs.apply(state, event, input_.broker_time) or is_relevant


def _apply(state: MembershipState, event: Event, seq: int) -> bool:  # noqa: C901, PLR0912 - One case per event.
    """Apply an event to the run, its nodes and its ring, and return whether it was accepted."""
    log_state = state.log_state
    match event:
        case JobSubmitted() if not log_state.open and event.run != log_state.run:
            _start_run(state, event)
        case JobStopRequested() if log_state.open and (event.at_once or not log_state.stop_request):
            log_state.stop_request = event
        case JobFinished(run=log_state.run) if log_state.open:
            log_state.finish_event = event
        case WorldChanged():
            _on_world_changed(state, event, seq)

        case AgentJoined(run=log_state.run):
            _on_node_joined(state, event, seq)
        case AgentLeft():
            return _on_node_left(log_state, event)
        case NodeQuarantined(run=log_state.run):
            log_state.announced_quarantines[event.node, event.cause] = event.until
            if log_state.spec.continuation:
                log_state.node_histories[event.node].inherit(event)
        case WorkerStarted() if log_state.open:
            log_state.mark_found(event.node)
            log_state.drains.discard(event.worker)  # A drain does not apply to a successor.
            if log_state.is_ring:
                ring_events.on_started(log_state, event)
        case NodeReady(run=log_state.run):
            # A service that starts late in a long job skips the `worker.started` of an old spare.
            return log_state.mark_found(event.node)
        case WorkerExited() if not log_state.is_ring:
            return log_state.open  # `restart.apply` records it, and needs its time in `clock`.

        case HostsListed(run=log_state.run) if log_state.open:
            log_state.hosts = event.hosts
            match_hosts(log_state.nodes.values(), event.hosts)
        case JobScaled() | DrainRequested():
            if log_state.open:
                _on_request(log_state, event)
        case TargetsSet():
            if event.run == log_state.run:
                log_state.targets = event.targets
        case Alert() if log_state.open:
            return _on_alert(log_state, event)
        case _:
            return ring_events.apply(state, event, seq)
    return True


def _start_run(state: MembershipState, spec: JobSubmitted) -> None:
    previous = state.log_state
    # The generation is a fencing token for all runs of the job. However, a run from a lost event
    # log publishes its last membership again, which another run's generation would make stale.
    generation = 0 if spec.continuation else previous.generation
    state.log_state = LogState(spec, generation, previous.last_seqs, previous.clock)
    state.log_state.suspect = suspect_after(None, spec)
    state.log_state.attempts.node_faults = tuple(
        replace(fault, at=previous.clock + fault.at) for fault in spec.node_faults
    )
    if spec.resume:
        state.log_state.resumed_fingerprint = dataset_fingerprint(previous)
    # Without the time of the latest heartbeat, the service would assume a local outage.
    state.local = LocalObservations(state.local.now, state.local.last_heartbeat)


def _on_world_changed(state: MembershipState, world: WorldChanged, seq: int) -> None:
    log_state = state.log_state
    if world.generation <= log_state.generation:
        return
    log_state.generation = world.generation
    if world.run != log_state.run:
        return
    state.local.world_at = state.local.now
    if log_state.is_inherited:
        runs.inherit_membership(log_state, world, seq)
    if log_state.is_ring:
        ring_events.on_ring_changed(state, world)
        return
    for alert in list(log_state.remediations.values()):
        if alert.remedy == "replace":  # A restart replaces all ranks.
            del log_state.remediations[alert.incident]


def _on_node_joined(state: MembershipState, event: AgentJoined, seq: int) -> None:
    log_state, name = state.log_state, event.node
    state.local.disconnected.pop(node_key(name), None)
    state.local.start_monitoring(node_key(name))
    if event.is_reregistration and runs.reregister_node(log_state, event, seq):
        return

    if log_state.nodes and all(node.left for node in log_state.nodes.values()):
        log_state.node_histories.clear()  # All nodes were preempted, which is not flapping.
    elif name in log_state.nodes:
        log_state.node_histories[name].record_rejoin(log_state.clock)

    log_state.nodes[name] = node = Node(
        name,
        event.nproc,
        event.client_id,
        event.host,
        event.labels,
        event.gossip_address,
        event.liveness_address,
        event.capacity,
        seq,
    )
    match_hosts([node], log_state.hosts)
    log_state.last_exit = None
    for process in list(log_state.started_processes.values()):
        if process.node == name:  # It belongs to the previous agent.
            del log_state.started_processes[process.worker]


def _on_node_left(log_state: LogState, event: AgentLeft) -> bool:
    name = event.node
    processes = [key for key, node in log_state.live_process_nodes.items() if node == name]
    if node := log_state.nodes.get(name):
        has_live_process = any(
            key in log_state.leasing_workers or log_state.is_registered(key) for key in processes
        )
        # A delayed report about a killed agent must not remove the node's new agent.
        if is_stale_leave(event, node.seq, has_live_process=has_live_process):
            return False
        node.left, node.lost, node.gave_up = True, event.lost, event.gave_up
    elif event.is_third_party_report:
        return False
    if event.lost:
        return True  # The node may only be partitioned, so its starting workers may still register.

    log_state.last_exit = event
    for process in processes:
        if event.is_from_subreaper and not log_state.stop_request:
            detail = f"{event.reason}; remaining processes on node {name} were killed"
            log_state.end_process(process, "died", "dying", f"subreaper of {name}", detail)
        else:
            cause = f": {event.reason}" if event.reason else ""
            log_state.end_process(process, "left", "leave", name, f"agent of {name} left{cause}")
    return True


def _on_request(log_state: LogState, request: JobScaled | DrainRequested) -> None:
    if request.alert:
        log_state.remediations.pop(request.alert, None)
        log_state.remediated_at = log_state.clock

    if isinstance(request, JobScaled):
        log_state.requested_workers = workers = max(0, request.workers)
        log_state.requested_per_node = largest_share(log_state, workers)
        log_state.is_autoscaled = not request.is_manual
    elif request.replace:
        if worker := log_state.live_worker(request.target):
            log_state.replacing[worker.worker] = worker.incarnation
    elif node := log_state.nodes.get(request.target):
        node.draining = True
    else:
        log_state.drains.add(request.target)


def _on_alert(log_state: LogState, alert: Alert) -> bool:
    pending = log_state.remediations
    proposal = alert if alert.state == "raised" and alert.remedy else None
    if pending.get(alert.incident) == proposal:
        return False
    pending.pop(alert.incident, None)
    if proposal:
        pending[alert.incident] = proposal
    return True
