"""Applies the events that both modes record in the same way: those about runs, nodes and requests.

`decide` has dropped the events of other runs. A handler returns False if it ignores its event.
"""

from __future__ import annotations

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
    NodeQuarantined,
    NodeReady,
    TargetsSet,
    WorkerExited,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.run.lifecycle import is_stale_leave

from .observations import node_key
from .state import LogState, MembershipState, Node
from .targets import match_hosts


def apply(state: MembershipState[LogState], event: Event, seq: int) -> bool:  # noqa: C901, PLR0912 - One case per event.
    """Apply an event to the run and its nodes, and return whether it was accepted."""
    log_state = state.log_state
    match event:
        case JobStopRequested() if log_state.open and (event.at_once or not log_state.stop_request):
            log_state.stop_request = event
        case JobFinished() if log_state.open:
            log_state.finish_event = event
        case WorldChanged():
            on_world_changed(state, event)

        case AgentJoined():
            on_node_joined(state, event, seq)
        case AgentLeft():
            return on_node_left(log_state, event)
        case NodeQuarantined():
            log_state.announced_quarantines[event.node, event.cause] = event.until
            if log_state.spec.continuation:
                log_state.node_histories[event.node].inherit(event)
        case WorkerStarted() if log_state.open:
            log_state.mark_found(event.node)
            log_state.drains.discard(event.worker)  # A drain does not apply to a successor.
        case NodeReady():
            # A service that starts late in a long job skips the `worker.started` of an old spare.
            return log_state.mark_found(event.node)
        case WorkerExited():
            return log_state.open  # Restart mode records it later, and needs its time in `clock`.

        case HostsListed() if log_state.open:
            log_state.hosts = event.hosts
            match_hosts(log_state.nodes.values(), event.hosts)
        case JobScaled() | DrainRequested():
            if log_state.open:
                _on_request(log_state, event)
        case TargetsSet():
            log_state.targets = event.targets
        case Alert() if log_state.open:
            return _on_alert(log_state, event)
        case _:
            return False
    return True


def on_world_changed(state: MembershipState[LogState], world: WorldChanged) -> bool:
    """Record a generation, and return whether it is a new membership of the current run."""
    log_state = state.log_state
    if world.generation <= log_state.generation:
        return False
    log_state.generation = world.generation
    if world.run != log_state.run:
        return False
    state.local.world_at = state.local.now
    if log_state.is_inherited:
        log_state.restarts = max(log_state.restarts, world.restarts)
    return True


def on_node_joined(state: MembershipState[LogState], event: AgentJoined, seq: int) -> bool:
    """Record a node, and return whether its agent is new to the run."""
    log_state, name = state.log_state, event.node
    state.local.disconnected.pop(node_key(name), None)
    state.local.start_monitoring(node_key(name))
    if event.is_reregistration and (node := log_state.present_nodes.get(name)):
        node.client_id, node.seq = event.client_id, seq
        return False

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
    return True


def on_node_left(log_state: LogState, event: AgentLeft, *, has_live_process: bool = False) -> bool:
    """Record that a node has left or is lost, unless the report is outdated."""
    if node := log_state.nodes.get(event.node):
        # A delayed report about a killed agent must not remove the node's new agent.
        if is_stale_leave(event, node.seq, has_live_process=has_live_process):
            return False
        node.left, node.lost, node.gave_up = True, event.lost, event.gave_up
    elif event.is_third_party_report:
        return False
    return True


def _on_request(log_state: LogState, request: JobScaled | DrainRequested) -> None:
    if request.alert:
        log_state.remediations.pop(request.alert, None)
        log_state.remediated_at = log_state.clock

    if isinstance(request, JobScaled):
        log_state.requested_workers = max(0, request.workers)
        log_state.is_autoscaled = not request.is_manual
    elif request.replace:
        return  # The worker leaves only when its replacement is ready.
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
