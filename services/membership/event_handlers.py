"""Applies the events of a job's log to `LogState`.

The result depends only on the events, their order and their broker timestamps, so every reader of
the log derives the same state. Events of another run, of a terminated incarnation or of an earlier
generation are ignored, except for the counters that all runs of a job share: the generation, and
the `*_seq` fields that the next compare-and-set must match.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reknit._utils import frozen
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    CheckpointRestored,
    DatasetFingerprint,
    DrainRequested,
    Event,
    HostsListed,
    JobFinished,
    JobInexact,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    NodeQuarantined,
    NodeReady,
    RingBroken,
    RingRecovered,
    StepsCommitted,
    TargetsSet,
    WorkerExited,
    WorldChanged,
)
from reknit.job.run import lifecycle

from . import quarantine, remediation
from .evidence import make_evidence
from .hosts import match_hosts
from .participants import Node, Termination, WorkerIncarnation
from .quarantine import NodeFailureHistory
from .ring.event_handlers import (
    on_ring_broken,
    on_ring_changed,
    on_ring_recovered,
    on_steps_committed,
)
from .ring.registration import dataset_fingerprint
from .state import Compatibility, LogState
from .state_updates import (
    end_incarnation,
    find_live_worker,
    live_incarnation,
    mark_node_found,
    put,
    update_node,
    update_worker,
)
from .targets import largest_share
from .worker_events import apply_worker_event


def apply_event(log_state: LogState, event: Event, seq: int, at: float = 0.0) -> LogState:
    """Return a job's state after one event, or the same object if the event has no effect.

    `seq` is the event's sequence number in the log, and `at` is its time on the broker's clock.
    The caller detects a change by identity, so an ignored event must not even advance `clock`.
    """
    with_clock = frozen.replace(log_state, clock=max(log_state.clock, at))
    after = _dispatch(with_clock, event, seq)
    has_effect = after is not with_clock  # A handler ignores an event by returning its argument.
    if has_effect or _is_rank_exit(log_state, event):
        return after
    return log_state


def _is_rank_exit(log_state: LogState, event: Event) -> bool:
    """Return whether a rank has exited in restart mode.

    This module ignores such an exit, but must advance `clock` for it. `restart.event_handlers`
    runs next, and computes the duration of the attempt from `clock`.
    """
    return isinstance(event, WorkerExited) and log_state.open and log_state.mode == "restart"


def _dispatch(log_state: LogState, event: Event, seq: int) -> LogState:  # noqa: C901, PLR0911, PLR0912 - one case per event type
    is_over = log_state.finish_event is not None
    match event:
        case JobSubmitted() if lifecycle.is_run_start(event, log_state.run, over=is_over):
            return _on_submitted(log_state, event)
        case JobScaled():
            return _on_scaled(log_state, event, seq)
        case HostsListed(run=log_state.run) if log_state.open:
            nodes = match_hosts(log_state.nodes, event.hosts)
            return frozen.replace(log_state, hosts=event.hosts, nodes=nodes)
        case DrainRequested():
            return _on_drain_requested(log_state, event, seq)
        case Alert() if log_state.open:
            return remediation.track_alert(log_state, event)
        case JobStopRequested() if log_state.open:
            return _on_stop_requested(log_state, event)
        case JobInexact(run=log_state.run):
            announced = log_state.compatibility.inexact_announced | {
                (event.worker, event.incarnation)
            }
            updated = frozen.replace(log_state.compatibility, inexact_announced=announced)
            return frozen.replace(log_state, compatibility=updated)
        case JobFinished() if lifecycle.is_run_end(event, log_state.run, over=is_over):
            return frozen.replace(log_state, finish_event=event)
        case AgentJoined(run=log_state.run):
            return _on_node_joined(log_state, event, seq)
        case AgentLeft():
            return _on_node_left(log_state, event)
        case NodeReady(run=log_state.run):
            # A new process shows that a lost node has returned. `worker.started` normally reports
            # the process first. However, a service that starts late in a long job skips old events,
            # and of a long-waiting spare's processes it then reads only `node.ready`.
            return mark_node_found(log_state, event.node)
        case NodeQuarantined(run=log_state.run):
            ends = put(log_state.announced_quarantines, (event.node, event.cause), event.until)
            return frozen.replace(log_state, announced_quarantines=ends)
        case RingBroken(generation=log_state.generation):
            return on_ring_broken(log_state, event)
        case RingRecovered(generation=log_state.generation) if log_state.world is not None:
            return on_ring_recovered(log_state, event)
        case StepsCommitted(run=log_state.run):
            return on_steps_committed(log_state, event)
        case CheckpointRestored(run=log_state.run):
            return _on_restored(log_state, event)
        case WorldChanged():
            return _on_world_changed(log_state, event, seq)
        case TargetsSet():
            return _on_targets_set(log_state, event, seq)
    return apply_worker_event(log_state, event, seq)


def _on_scaled(log_state: LogState, event: JobScaled, seq: int) -> LogState:
    log_state = frozen.replace(log_state, scale_seq=max(seq, log_state.scale_seq))
    if not log_state.open:
        return log_state

    workers = max(0, event.workers)
    per_node = largest_share(log_state, workers)
    scale_request = frozen.replace(
        log_state.scale_request, workers=workers, alert=event.alert, per_node=per_node
    )
    log_state = frozen.replace(log_state, scale_request=scale_request)
    return remediation.mark_requested(log_state, event)


def _on_stop_requested(log_state: LogState, event: JobStopRequested) -> LogState:
    if log_state.stop_request is None or event.at_once:
        return frozen.replace(log_state, stop_request=event)
    return log_state


def _on_targets_set(log_state: LogState, event: TargetsSet, seq: int) -> LogState:
    log_state = frozen.replace(log_state, targets_seq=max(seq, log_state.targets_seq))
    if event.run != log_state.run:
        return log_state
    return frozen.replace(log_state, targets=event.targets)


def _on_submitted(log_state: LogState, event: JobSubmitted) -> LogState:
    """Return the initial state of a run, with the counters that all runs of the job share."""
    # The generation is a fencing token for all runs of the job, so a new run keeps it.
    #
    # The exception is a run that continues after the broker has lost its event log. Its last
    # membership, such as generation 3, is published again in the new log. If another run had
    # reached generation 5 there, that membership would be ignored as stale, so the counter is
    # reset. New generations start above `continuation.generation_base`, which exceeds all
    # generations of the lost log.
    generation = log_state.generation if event.continuation is None else 0
    dataset = dataset_fingerprint(log_state) if event.resume else DatasetFingerprint()
    return LogState(
        spec=event,
        mode=event.mode,
        generation=generation,
        world_seq=log_state.world_seq,
        targets_seq=log_state.targets_seq,
        drain_seq=log_state.drain_seq,
        scale_seq=log_state.scale_seq,
        clock=log_state.clock,
        compatibility=Compatibility(resumed_fingerprint=dataset),
    )


def _on_drain_requested(log_state: LogState, event: DrainRequested, seq: int) -> LogState:
    log_state = frozen.replace(log_state, drain_seq=max(seq, log_state.drain_seq))
    if not log_state.open:
        return log_state
    log_state = remediation.mark_requested(log_state, event)
    target = event.target
    if event.replace:
        return remediation.record_replacement(log_state, target)
    node = log_state.nodes.get(target)
    if node is None:
        return frozen.replace(log_state, drains=log_state.drains | {target})
    return update_node(log_state, node, draining=True)


def _on_node_joined(log_state: LogState, event: AgentJoined, seq: int) -> LogState:
    """Register a node's new agent, or update the connection of one that registers again."""
    if event.is_reregistration:
        log_state = _retain_node_workers(log_state, event.node, seq)
        previous = log_state.nodes.get(event.node)
        if previous is not None and not previous.left:
            return update_node(log_state, previous, client_id=event.client_id, seq=seq)

    node = Node(
        node=event.node,
        nproc=event.nproc,
        client_id=event.client_id,
        seq=seq,
        host=event.host,
        labels=event.labels,
        gossip_address=event.gossip_address,
        capacity=event.capacity,
        liveness_address=event.liveness_address,
    )
    if log_state.hosts:
        node = match_hosts({node.node: node}, log_state.hosts)[node.node]

    # Forget the old agent's workers.
    started = {
        name: process
        for name, process in log_state.started_processes.items()
        if process.node != event.node
    }
    return frozen.replace(
        log_state,
        nodes=put(log_state.nodes, event.node, node),
        started_processes=started,
        node_histories=_histories_after_join(log_state, event.node),
        last_exit=None,
    )


def _histories_after_join(log_state: LogState, name: str) -> Mapping[str, NodeFailureHistory]:
    # If all nodes were preempted and now return, this is not flapping, and earlier failures are
    # forgiven.
    if log_state.nodes and all(node.left for node in log_state.nodes.values()):
        return {}
    if name not in log_state.nodes:
        return log_state.node_histories
    history = log_state.node_histories.get(name, NodeFailureHistory())
    return put(log_state.node_histories, name, quarantine.record_rejoin(history, log_state.clock))


def _retain_node_workers(log_state: LogState, node: str, seq: int) -> LogState:
    """Retain a node's workers when its agent registers again after the event log was lost.

    A worker with a lower `seq` than its node appears to belong to a previous agent, and the next
    `worker.started` would mark it as dead. Raising its `seq` prevents that.
    """
    retained = {
        name: frozen.replace(worker, seq=max(worker.seq, seq))
        for name, worker in log_state.workers.items()
        if worker.node == node
    }
    return frozen.replace(log_state, workers={**log_state.workers, **retained})


def _is_stale_leave(
    log_state: LogState, event: AgentLeft, processes: Sequence[WorkerIncarnation]
) -> bool:
    """Return whether to ignore a report that a node has left.

    For example, a node's agent is killed and restarted, and the report about the old agent is
    stored after the new agent has joined. That report must not remove the new agent.

    `processes` are the node's worker processes that have not terminated.
    """
    node = log_state.nodes.get(event.node)
    if node is None:
        return event.is_third_party_report

    # A ring's workers are monitored individually. In restart mode, only their agent is.
    has_live_process = log_state.mode == "ring" and any(
        process in log_state.leasing_workers or live_incarnation(log_state, *process)
        for process in processes
    )
    joined_seq = node.seq if node.seq > 0 else None  # Stream sequences start at 1.
    return lifecycle.is_stale_leave(event, joined_seq, has_live_process=has_live_process)


def _on_node_left(log_state: LogState, event: AgentLeft) -> LogState:
    """Mark a node as left and end its processes, unless the event is stale."""
    node = log_state.nodes.get(event.node)
    affected = [
        process for process, where in log_state.live_process_nodes.items() if where == event.node
    ]
    if _is_stale_leave(log_state, event, affected):
        return log_state

    if node is not None:
        log_state = update_node(log_state, node, left=True, lost=event.lost, gave_up=event.gave_up)
    if not event.lost:
        log_state = frozen.replace(log_state, last_exit=event)
    elif log_state.mode == "ring":
        # The node may only be partitioned, so its starting workers may still register.
        return log_state

    for worker, incarnation in affected:
        ending = _termination_with_node(log_state, event, worker)
        log_state = end_incarnation(log_state, (worker, incarnation), ending)
    return log_state


def _termination_with_node(log_state: LogState, event: AgentLeft, worker: str) -> Termination:
    if event.is_from_subreaper and log_state.stop_request is None:
        detail = f"{event.reason}; remaining processes on node {event.node} were killed"
        evidence = make_evidence("dying", worker, f"subreaper of {event.node}", detail)
        return Termination("died", evidence, event.node)

    detail = f"agent of {event.node} left"
    if event.reason:
        detail += f": {event.reason}"
    return Termination("left", make_evidence("leave", worker, event.node, detail), event.node)


def _on_restored(log_state: LogState, event: CheckpointRestored) -> LogState:
    # A restore after the first commit is a recovery, which does not move the start of the run.
    start_step = log_state.start_step if log_state.has_committed else event.step
    # The other workers sync from this worker.
    if restorer := find_live_worker(log_state, event.worker):
        log_state = update_worker(log_state, restorer, has_state=True)
    # A state restored from memory was committed, even if the event log does not show that yet.
    has_committed = log_state.has_committed or event.memory
    return frozen.replace(
        log_state, committed=event.step, start_step=start_step, has_committed=has_committed
    )


def _on_world_changed(log_state: LogState, event: WorldChanged, seq: int) -> LogState:
    """Apply a membership change of the current run.

    Even a stale event advances `world_seq`, which the next compare-and-set must match.
    """
    if event.generation <= log_state.generation:
        return frozen.replace(log_state, world_seq=max(seq, log_state.world_seq))
    log_state = frozen.replace(log_state, generation=event.generation, world_seq=seq)
    if event.run != log_state.run:
        return log_state

    if log_state.is_inherited(event):  # It was republished from a lost event log.
        log_state = frozen.replace(log_state, restarts=max(log_state.restarts, event.restarts))
    if event.mode == "restart":
        return remediation.drop_replacement_proposals(log_state)
    return on_ring_changed(log_state, event)
