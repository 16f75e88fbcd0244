"""Applies the events of a job's log to `LogState`.

The result depends only on the events, their order and their broker timestamps, so every reader of
the log derives the same state. Events of another run, of a terminated incarnation or of an earlier
generation change nothing.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Literal

from reknit._utils import frozen
from reknit._utils.errors import EXTERNAL_EXIT_CODES
from reknit._utils.formatting import exception_line
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    CheckpointRestored,
    Content,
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
    Terms,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeasing,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorkerStuck,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.run import lifecycle
from reknit.job.sampling.sample_order import known_schedule
from reknit.job.status.exit_status import failure_line

from . import admission, quarantine, remediation
from .failure_detector import make_evidence
from .quarantine import NodeFailureHistory
from .ring import compatibility, ring_retries
from .ring.compatibility import (
    configuration_difference,
    dataset_change,
    dataset_difference,
    forbidden_numerics_difference,
    numerics_difference,
    script_difference,
)
from .state import (
    Failure,
    LinkHistory,
    LogState,
    Node,
    StartedProcess,
    Termination,
    Worker,
    WorkerIncarnation,
    end_incarnation,
    links_with_this_break,
    live_worker,
    mark_node_found,
    put,
    update_worker,
)

# -------------------------------------------------------------------------------------------- Job, node and ring events


def apply_event(log_state: LogState, event: Event, seq: int, at: float = 0.0) -> LogState:
    """Return a job's membership state after one event, or the same object if the event has no effect."""
    now = frozen.replace(log_state, clock=max(log_state.clock, at))
    after = _dispatch(now, event, seq)
    return log_state if after is now else after


def _dispatch(log_state: LogState, event: Event, seq: int) -> LogState:  # noqa: C901, PLR0911, PLR0912 - one case per event type
    change = frozen.replace
    match event:
        case JobSubmitted() if lifecycle.is_run_start(
            event, log_state.run, over=log_state.over is not None
        ):
            return _submitted(log_state, event)
        case JobScaled():
            log_state = change(log_state, scale_seq=max(seq, log_state.scale_seq))
            workers = max(0, event.workers)
            per_node = admission.largest_share(log_state, workers)
            scaled = change(
                log_state, scaled=workers, scaled_for=event.alert, scaled_per_node=per_node
            )
            return remediation.mark_requested(scaled, event) if log_state.open else log_state
        case HostsListed() if log_state.open and event.run == log_state.run:
            return change(
                log_state,
                hosts=event.hosts,
                nodes=admission.match_hosts(log_state.nodes, event.hosts),
            )
        case DrainRequested():
            return _drain(change(log_state, drain_seq=max(seq, log_state.drain_seq)), event)
        case Alert() if log_state.open:
            return remediation.track_alert(log_state, event)
        case JobStopRequested() if log_state.open and (log_state.stop is None or event.at_once):
            return change(log_state, stop=event)
        case JobInexact() if event.run == log_state.run:
            return change(
                log_state,
                inexact_announced=log_state.inexact_announced | {(event.worker, event.incarnation)},
            )
        case JobFinished() if lifecycle.is_run_end(
            event, log_state.run, over=log_state.over is not None
        ):
            return change(log_state, over=event)
        case AgentJoined() if event.run == log_state.run:
            return _node_joined(log_state, event, seq)
        case AgentLeft():
            return _node_left(log_state, event)
        # An abridged replay omits the `worker.started` events of an old spare.
        case NodeReady(run=log_state.run):
            return mark_node_found(log_state, event.node)
        case NodeQuarantined() if event.run == log_state.run:
            return change(
                log_state,
                announced_quarantines=put(
                    log_state.announced_quarantines, (event.node, event.cause), event.until
                ),
            )
        case RingBroken() if event.generation == log_state.generation:
            return _broken(log_state, event)
        case RingRecovered() if (
            event.generation == log_state.generation and log_state.world is not None
        ):
            # An abridged replay omits the ledger record of this step.
            return _committed(_reset_link_history(log_state), event.step)
        case StepsCommitted() if event.run == log_state.run:
            log_state = (
                _reset_link_history(log_state)
                if event.generation == log_state.generation
                else log_state
            )
            return _committed(
                change(log_state, worked_seconds=_worked_seconds(log_state, event)), event.last
            )
        case CheckpointRestored() if event.run == log_state.run:
            return _restored(log_state, event)
        case WorldChanged():
            return _world(log_state, event, seq)
        case TargetsSet():
            log_state = change(log_state, targets_seq=max(seq, log_state.targets_seq))
            return (
                change(log_state, targets=event.targets)
                if event.run == log_state.run
                else log_state
            )
    return _apply_worker_event(log_state, event, seq)


def _committed(log_state: LogState, step: int) -> LogState:
    return frozen.replace(
        log_state, has_committed=True, committed=max(log_state.committed, step + 1)
    )


def _worked_seconds(log_state: LogState, record: StepsCommitted) -> float:
    """Return the duration of the run's steps.

    That of the steps before the first known record is an estimate.
    """
    if log_state.worked_seconds:
        return log_state.worked_seconds + record.seconds
    earlier_steps = max(0, record.first - log_state.base)
    recorded_steps = max(1, record.last + 1 - record.first)
    return record.seconds * (1 + earlier_steps / recorded_steps)


def _submitted(log_state: LogState, event: JobSubmitted) -> LogState:
    # The generation is a fencing token for all runs of the job, so it carries over. The members do
    # not.
    return LogState(
        spec=event,
        mode=event.mode,
        generation=log_state.generation if event.continuation is None else 0,
        world_seq=log_state.world_seq,
        targets_seq=log_state.targets_seq,
        drain_seq=log_state.drain_seq,
        scale_seq=log_state.scale_seq,
        clock=log_state.clock,
        content=compatibility.dataset_fingerprint(log_state) if event.resume else Content(),
    )


def _drain(log_state: LogState, event: DrainRequested) -> LogState:
    if not log_state.open:
        return log_state
    log_state = remediation.mark_requested(log_state, event)
    target = event.target
    if event.replace:
        return remediation.record_replacement(log_state, target)
    node = log_state.nodes.get(target)
    if node is None:
        return frozen.replace(log_state, drains=log_state.drains | {target})
    return frozen.replace(
        log_state, nodes=put(log_state.nodes, target, frozen.replace(node, draining=True))
    )


def _node_joined(log_state: LogState, event: AgentJoined, seq: int) -> LogState:
    node = Node(
        event.node,
        event.nproc,
        event.client_id,
        seq,
        event.host,
        event.labels,
        event.gossip,
        capacity=event.capacity,
        liveness=event.liveness,
    )
    if event.again:
        log_state = _retain_node_workers(log_state, event.node, seq)
        before = log_state.nodes.get(event.node)
        if before is not None and not before.left:
            same = frozen.replace(before, client_id=event.client_id, seq=seq)
            return frozen.replace(log_state, nodes=put(log_state.nodes, event.node, same))
    resumed = bool(log_state.nodes) and all(known.left for known in log_state.nodes.values())
    # If all nodes were preempted and now return, this is not flapping, and earlier failures are
    # forgiven.
    dampers = {} if resumed else log_state.dampers
    if event.node in log_state.nodes and not resumed:
        damper = quarantine.rejoined(dampers.get(event.node, NodeFailureHistory()), log_state.clock)
        dampers = put(dampers, event.node, damper)
    if log_state.hosts:
        node = admission.match_hosts({node.node: node}, log_state.hosts)[node.node]
    started = {
        name: s for name, s in log_state.started.items() if s.node != event.node
    }  # Forget the old agent's workers.
    return frozen.replace(
        log_state,
        nodes=put(log_state.nodes, event.node, node),
        started=started,
        dampers=dampers,
        last_exit=None,
    )


def _retain_node_workers(log_state: LogState, node: str, seq: int) -> LogState:
    """Retain a node's workers when its agent registers again after the event log was lost."""
    workers = {
        name: frozen.replace(w, seq=max(w.seq, seq)) if w.node == node else w
        for name, w in log_state.workers.items()
    }
    return frozen.replace(log_state, workers=workers)


def _node_left(log_state: LogState, event: AgentLeft) -> LogState:
    node = log_state.nodes.get(event.node)
    affected = [process for process, where in log_state.living.items() if where == event.node]
    has_joined = any(
        process in log_state.leasing or live_worker(log_state, *process) for process in affected
    )
    if lifecycle.is_stale_leave(
        event,
        node.seq if node is not None else -1,
        has_live_process=has_joined and log_state.mode == "ring",
    ):
        return log_state
    if node is not None:
        left = frozen.replace(node, left=True, lost=event.lost, gave_up=event.gave_up)
        log_state = frozen.replace(log_state, nodes=put(log_state.nodes, event.node, left))
    if not event.lost:
        log_state = frozen.replace(log_state, last_exit=event)
    if event.lost and log_state.mode == "ring":
        # The node may only be partitioned, so its starting workers may still register.
        return log_state
    detail = f"agent of {event.node} left" + (f": {event.reason}" if event.reason else "")
    for process in affected:
        ending = Termination(
            "left", make_evidence("leave", process[0], event.node, detail), event.node
        )
        if event.swept and log_state.stop is None:
            killed = f"{event.reason}; remaining processes on node {event.node} were killed"
            ending = Termination(
                "died",
                make_evidence("dying", process[0], f"subreaper of {event.node}", killed),
                event.node,
            )
        log_state = end_incarnation(log_state, process, ending)
    return log_state


def _broken(log_state: LogState, event: RingBroken) -> LogState:
    names = {m.worker for m in log_state.members}
    if (event.worker, event.incarnation) not in log_state.member_keys or event.peer not in names - {
        event.worker
    }:
        return log_state
    return frozen.replace(log_state, breaks=(*log_state.breaks, event))


def _reset_link_history(log_state: LogState) -> LogState:
    """Reset the history of connection failures, because the current all-reduce ring has completed a step."""
    inside = {m.worker for m in log_state.members}
    return frozen.replace(
        log_state, relinks=0, linkage=LinkHistory(), partitioned=log_state.partitioned - inside
    )


def _restored(log_state: LogState, event: CheckpointRestored) -> LogState:
    base = log_state.base if log_state.has_committed else event.step
    workers = log_state.workers
    restorer = log_state.workers.get(event.worker)
    # The other workers sync from this worker.
    if restorer is not None and restorer.key not in log_state.endings:
        workers = put(workers, restorer.worker, frozen.replace(restorer, current=True))
    # A state restored from memory was committed, even if the event log does not show that yet.
    return frozen.replace(
        log_state,
        committed=event.step,
        base=base,
        has_committed=log_state.has_committed or event.memory,
        workers=workers,
    )


def _world(log_state: LogState, event: WorldChanged, seq: int) -> LogState:
    if event.generation <= log_state.generation:
        return frozen.replace(log_state, world_seq=max(seq, log_state.world_seq))
    before = log_state.members
    log_state = frozen.replace(log_state, generation=event.generation, world_seq=seq)
    if event.run == log_state.run and event.generation < log_state.generation_base:
        log_state = _inherit(log_state, event)
    if event.run != log_state.run:
        return log_state
    if event.mode == "restart":
        return remediation.forget_replacements(log_state)
    log_state = _count_break(log_state, event)
    now = {(m.worker, m.incarnation) for m in event.members}
    for member in before:
        process = (member.worker, member.incarnation)
        if process not in now and process not in log_state.endings:
            about = [e for e in event.evidence if e.about == member.worker]
            evidence = (
                about[0]
                if about
                else make_evidence("join", member.worker, event.decided_by, event.reason)
            )
            log_state = end_incarnation(
                log_state, process, Termination("evicted", evidence, member.node)
            )
            # The worker was evicted for hanging.
            if any(e.source == "progress" and e.certain for e in about):
                alone = _is_single_node(log_state.nodes.values())
                hung = f"{member.worker} hung"
                dampers = quarantine.failed(
                    log_state.dampers, member.node, log_state.clock, hung, alone=alone
                )
                log_state = frozen.replace(log_state, dampers=dampers)
    if event.status == "running" and not any(
        w.current and w.key in now for w in log_state.workers.values()
    ):
        # No member has the state yet, so all start together from a checkpoint or from initial
        # weights.
        workers = {
            name: frozen.replace(w, current=True) if w.key in now else w
            for name, w in log_state.workers.items()
        }
        log_state = frozen.replace(log_state, workers=workers)
    old = {(m.worker, m.incarnation) for m in before}
    has_ring = bool(now) and (event.status == "running" or (log_state.has_ring and bool(old & now)))
    oldest_running_generation = (
        log_state.oldest_running_generation if event.planned else event.generation
    )
    return frozen.replace(
        log_state,
        world=event,
        breaks=(),
        has_ring=has_ring,
        oldest_running_generation=oldest_running_generation,
    )


def _inherit(log_state: LogState, world: WorldChanged) -> LogState:
    """Apply a membership from an earlier event log.

    Its workers are monitored even if they never register here.
    """
    log_state = frozen.replace(log_state, restarts=max(log_state.restarts, world.restarts))
    if world.mode != "ring":
        return log_state
    workers = dict(log_state.workers)
    for member in world.members:
        inherited = Worker(
            member.worker,
            member.incarnation,
            member.node,
            member.pid,
            member.address,
            seq=log_state.world_seq,
        )
        if workers.setdefault(member.worker, inherited).key != inherited.key:
            evidence = make_evidence(
                "join", member.worker, member.worker, "replaced by another process"
            )
            log_state = end_incarnation(
                log_state, inherited.key, Termination("died", evidence, member.node)
            )
    return frozen.replace(log_state, workers=workers)


def _count_break(log_state: LogState, event: WorldChanged) -> LogState:
    """Update the connection failure history of the all-reduce ring after a membership change.

    If the same workers reconnect, this counts the retry and records the connection that failed.
    """
    processes = {(m.worker, m.incarnation) for m in event.members}
    if (
        processes < log_state.member_keys and not event.partitioned
    ):  # Removing a dead worker does not repair other links.
        return frozen.replace(
            log_state, linkage=log_state.linkage.among({worker for worker, _ in processes})
        )
    if processes != log_state.member_keys or not log_state.breaks:
        return frozen.replace(
            log_state,
            relinks=0,
            linkage=LinkHistory(),
            partitioned=log_state.partitioned | set(event.partitioned),
        )
    return frozen.replace(
        log_state,
        relinks=log_state.relinks + 1,
        links=links_with_this_break(log_state),
        linkage=log_state.linkage.after(log_state.members, log_state.breaks),
    )


# -------------------------------------------------------------------------------------------------------- Worker events


_KEPT_FAILURES = 256
# Kernel states of a process that is not frozen: running, sleeping, idle.
_RUNNABLE_STATES = frozenset("RSI")


def _apply_worker_event(log_state: LogState, event: Event, seq: int) -> LogState:  # noqa: C901, PLR0911, PLR0912 - one case per event type
    """Return a job's membership state after an event about a worker, or the same object if nothing changes."""
    match event:
        case WorkerStarted() if log_state.open:
            return _started(log_state, event)
        case WorkerRegistered():
            return _on_registered(log_state, event, seq)
        case WorkerRefused():
            return _on_refused(log_state, event)
        case WorkerDying() if log_state.open:
            return _mark_exiting(log_state, event)
        case WorkerExited() if log_state.open and log_state.mode != "ring":
            # `restart_mode` records the exit, and needs the advanced clock.
            return frozen.replace(log_state)
        case WorkerExited() if log_state.open:
            return _exited(log_state, event)
        case WorkerFailed() if log_state.open and event.rank < 0:
            return _failed(log_state, event)
        case WorkerLeasing() if log_state.open:
            process = {(event.worker, event.incarnation)}
            return frozen.replace(
                log_state,
                leasing=log_state.leasing - process if event.over else log_state.leasing | process,
            )
        case (
            WorkerLeaving()
            | WorkerCaughtUp()
            | WorkerFinished()
            | WorkerStuck()
            | WorkerUnreachable()
        ):
            worker = live_worker(log_state, event.worker, event.incarnation)
        case _:
            return log_state
    match event:  # The remaining events only apply to a live worker.
        case _ if worker is None:
            return log_state
        # The worker has handed over its slots, so the ring can continue without it.
        case WorkerLeaving(idle=True):
            detail = f"left gracefully: {event.reason}" if event.reason else "left gracefully"
            evidence = make_evidence("leave", event.worker, event.worker, detail)
            return end_incarnation(
                log_state, worker.key, Termination("left", evidence, worker.node)
            )
        case WorkerLeaving():
            return update_worker(log_state, worker, leaving=True, unsaved=event.unsaved)
        case WorkerCaughtUp():
            return update_worker(log_state, worker, current=True)
        case WorkerFinished():
            return _finished(log_state, worker, event) if log_state.open else log_state
        case WorkerStuck():
            return update_worker(
                log_state, worker, frozen="" if event.state[:1] in _RUNNABLE_STATES else event.state
            )
        case WorkerUnreachable():
            return (
                _unreachable(log_state, worker, event)
                if worker.address == event.address
                else log_state
            )


def _started(log_state: LogState, event: WorkerStarted) -> LogState:
    log_state = _end_previous_agent_workers(log_state, event)
    known = log_state.workers.get(event.worker)
    older = known is not None and known.node == event.node and known.incarnation < event.incarnation
    if known is not None and older and known.key not in log_state.endings:
        detail = f"restarted by its agent (pid {event.pid})"
        log_state = end_incarnation(
            log_state,
            known.key,
            Termination(
                "died", make_evidence("join", event.worker, event.node, detail), known.node
            ),
        )
    started = log_state.started
    if log_state.mode == "ring":  # In restart mode, `node.ready` lists the processes.
        started = put(
            started, event.worker, StartedProcess(event.worker, event.incarnation, event.node)
        )
    log_state = mark_node_found(log_state, event.node)
    return frozen.replace(log_state, started=started, drains=log_state.drains - {event.worker})


def _end_previous_agent_workers(log_state: LogState, event: WorkerStarted) -> LogState:
    """Mark the workers of a node's previous agent as dead, since a node has only one agent at a time.

    The new agent's workers may register before its `node.joined` is stored. Their incarnation
    numbers are higher.
    """
    node = log_state.nodes.get(event.node)
    if node is None:
        return log_state
    for known in log_state.workers.values():
        earlier = known.seq < node.seq and known.incarnation < event.incarnation
        if known.node == event.node and earlier and known.key not in log_state.endings:
            evidence = make_evidence(
                "join", known.worker, event.node, f"agent of {event.node} was restarted"
            )
            log_state = end_incarnation(
                log_state, known.key, Termination("died", evidence, known.node)
            )
    return log_state


def _is_from_current_run(log_state: LogState, process: WorkerIncarnation) -> bool:
    """Return whether the process was forked or admitted during this run, as opposed to an earlier run."""
    forked = log_state.started.get(process[0])
    known = log_state.workers.get(process[0])
    return (
        process in log_state.endings
        or (forked is not None and forked.incarnation == process[1])
        or (known is not None and known.key == process)
    )


def _ended_incarnation(log_state: LogState, event: WorkerDying | WorkerExited) -> WorkerIncarnation:
    """Return the worker ID and incarnation number of the process that an exit event refers to.

    If the worker was evicted and rejoined, its incarnation number is higher than the one that its
    agent reports.
    """
    known = log_state.workers.get(event.worker)
    if (
        known is not None
        and (known.node, known.pid) == (event.node, event.pid)
        and known.incarnation > event.incarnation
    ):
        return known.key
    return event.worker, event.incarnation


def _mark_exiting(log_state: LogState, event: WorkerDying) -> LogState:
    """Mark a worker as terminated as soon as its process starts to exit, so that recovery can start early.

    The exit event that follows supplies the cause.
    """
    ended = [
        live_worker(log_state, *_ended_incarnation(log_state, event)),
        *(_find_worker_by_pid(log_state, event, *o) for o in event.others.items()),
    ]
    for worker in ended:
        if worker is not None:
            detail = f"process {worker.pid} is exiting"
            requested = (
                event.expected
                or log_state.stop is not None
                or log_state.is_leaving(worker.member("active"))
            )
            evidence = make_evidence("dying", worker.worker, f"agent of {event.node}", detail)
            log_state = end_incarnation(
                log_state,
                worker.key,
                Termination("left" if requested else "died", evidence, worker.node),
            )
    return log_state


def _find_worker_by_pid(
    log_state: LogState, event: WorkerDying, name: str, pid: int
) -> Worker | None:
    """Return the live worker with this name and process ID, if any."""
    known = log_state.workers.get(name)
    if (
        known is None
        or (known.node, known.pid) != (event.node, pid)
        or known.key in log_state.endings
    ):
        return None
    return known


def _exited(log_state: LogState, event: WorkerExited) -> LogState:
    process = _ended_incarnation(log_state, event)
    before = log_state.endings.get(process)
    if not _is_from_current_run(log_state, process) or (
        before is not None and before.code is not None
    ):
        return log_state
    worker = live_worker(log_state, *process)
    known = log_state.workers.get(event.worker)
    registered = known is not None and known.key == process
    requested = log_state.stop is not None or (
        worker is not None and log_state.is_leaving(worker.member("active"))
    )
    graceful = (
        event.expected
        or requested
        or (event.code == 0 and not registered)  # The script succeeded without joining the ring.
        or (
            before is not None
            and (before.how in ("finished", "left") or before.evidence.source == "verification")
        )
    )
    if not graceful:
        is_exempt = _is_quarantined_non_member(log_state, event.node, process)
        if not any(_is_of(f, process) for f in log_state.failures):
            log_state = _record_failure(log_state, process, event, registered=registered)
        if not is_exempt and any(f.counts and _is_of(f, process) for f in log_state.failures):
            log_state = frozen.replace(log_state, restarts=log_state.restarts + 1)
    if before is not None:
        return end_incarnation(log_state, process, frozen.replace(before, code=event.code))
    evidence = make_evidence(
        "exit", event.worker, f"agent of {event.node}", f"process exited ({_describe_exit(event)})"
    )
    ending = Termination(
        "left" if graceful else "died",
        evidence,
        event.node,
        code=event.code,
        asked_to_leave=event.asked_to_leave,
    )
    return end_incarnation(log_state, process, ending)


def _is_of(failure: Failure, process: WorkerIncarnation) -> bool:
    return (failure.worker, failure.incarnation) == process


def _is_quarantined_non_member(log_state: LogState, node: str, process: WorkerIncarnation) -> bool:
    """Return whether a worker is on a quarantined node and has not joined the job.

    The failure of such a worker does not count toward `--max-restarts`.
    """
    damper = log_state.dampers.get(node)
    return (
        damper is not None
        and log_state.clock < damper.quarantined_until
        and process not in log_state.member_keys
    )


def _describe_exit(event: WorkerExited) -> str:
    """Describe a process exit: the signal, or the exit code and the error in stderr."""
    if event.code < 0 or event.signal:
        text = f"signal {-event.code}" if event.code < 0 else f"signal {event.signal}"
        return text + (", out of memory" if event.out_of_memory else "")
    text = f"exit code {event.code}"
    cause = exception_line(event.stderr_tail)
    return f"{text}: {cause}" if event.code and cause else text


def _failed(log_state: LogState, event: WorkerFailed) -> LogState:
    process = (event.worker, event.incarnation)
    before = log_state.endings.get(process)
    already_recorded = before is not None and (
        before.how != "died" or any(_is_of(f, process) for f in log_state.failures)
    )
    if already_recorded or not _is_from_current_run(log_state, process):
        return log_state
    worker = live_worker(log_state, *process)
    log_state = _record_failure(log_state, process, event, registered=worker is not None)
    evidence = make_evidence(
        "exit", event.worker, event.worker, f"script raised {failure_line(event)}"
    )
    if before is not None:  # The exit was reported first, and this event supplies the cause.
        return end_incarnation(log_state, process, frozen.replace(before, evidence=evidence))
    if worker is None:
        return log_state  # The exit event that follows ends the incarnation.
    return end_incarnation(log_state, process, Termination("died", evidence, worker.node))


def _cause_of_exit(event: WorkerExited) -> Literal["exit", "crash", "external"]:
    if event.code in EXTERNAL_EXIT_CODES:
        return "external"
    if event.code >= 0 and not event.signal:
        return "exit"
    return "external" if quarantine.is_external(event) else "crash"


def _record_failure(
    log_state: LogState,
    process: WorkerIncarnation,
    event: WorkerFailed | WorkerExited,
    *,
    registered: bool,
) -> LogState:
    """Record a failure, and count it against the worker's node unless the node cannot be at fault."""
    step = event.step if isinstance(event, WorkerFailed) else event.last_step
    new_failure = functools.partial(
        Failure,
        worker=process[0],
        incarnation=process[1],
        step=step if step >= 0 else log_state.committed,
        registered=registered,
        committed=log_state.committed,
        at=log_state.clock,
        leased=process in log_state.leasing,
    )
    if isinstance(event, WorkerFailed):
        failure = new_failure(
            text=failure_line(event),
            cause="exception",
            error_type=event.error_type,
            usage_error=event.usage_error,
        )
    else:
        failure = new_failure(
            text=_describe_exit(event), cause=_cause_of_exit(event), log=event.log
        )
    if failure.is_script_error and not failure.leased:
        attempt = ring_retries.with_failure(log_state, failure)
        failure = frozen.replace(failure, counts=attempt.first == process)
        log_state = frozen.replace(log_state, ring_attempt=attempt)
    dampers = log_state.dampers
    # A failure in a leased shard counts against the shard.
    if not failure.leased and failure.cause != "external":
        alone = _is_single_node(log_state.nodes.values())
        dampers = quarantine.failed(
            dampers, _node_of(log_state, process), log_state.clock, failure.text, alone=alone
        )
    return frozen.replace(
        log_state,
        dampers=dampers,
        failures=(*log_state.failures, failure)[-_KEPT_FAILURES:],
        # The earlier steps are committed, even if their ledger records have not arrived yet.
        has_committed=log_state.has_committed or step > log_state.base,
    )


def _is_single_node(nodes: Iterable[Node]) -> bool:
    """Return whether the job has at most one node left."""
    return sum(not node.left for node in nodes) <= 1


def _node_of(log_state: LogState, process: WorkerIncarnation) -> str:
    known = log_state.workers.get(process[0])
    forked = log_state.started.get(process[0])
    return known.node if known is not None else forked.node if forked is not None else ""


def _finished(log_state: LogState, worker: Worker, event: WorkerFinished) -> LogState:
    requested = (
        event.interrupted
        or log_state.stop is not None
        or log_state.is_leaving(worker.member("active"))
    )
    complete = not requested or (
        log_state.terms is not None and event.step >= _total_steps(log_state.terms)
    )
    evidence = make_evidence("leave", event.worker, event.worker, f"finished at step {event.step}")
    ending = Termination(
        "finished",
        evidence,
        worker.node,
        complete=complete,
        step=event.step,
        state_hash=event.state_hash,
        nan_parameter=event.nan_parameter,
        save_error=event.save_error,
        generation=event.generation,
    )
    return end_incarnation(log_state, worker.key, ending)


def _total_steps(terms: Terms) -> int:
    """Return the total number of steps in the run, or 0 if unknown."""
    sample_schedule = known_schedule(terms)
    return sample_schedule.steps if sample_schedule else 0


def _unreachable(log_state: LogState, worker: Worker, event: WorkerUnreachable) -> LogState:
    if event.lost:  # If the worker is alive after all, its agent replaces it.
        evidence = make_evidence("unreachable", event.worker, event.observer, event.error)
        return end_incarnation(log_state, worker.key, Termination("died", evidence, worker.node))
    if not event.refused:
        return update_worker(log_state, worker, unreachable=event.error or "no response")
    detail = f"connection to {event.address} refused"
    requested = log_state.stop is not None or log_state.is_leaving(worker.member("active"))
    evidence = make_evidence("refused", event.worker, event.observer, detail)
    return end_incarnation(
        log_state, worker.key, Termination("left" if requested else "died", evidence, worker.node)
    )


def _on_registered(log_state: LogState, event: WorkerRegistered, seq: int) -> LogState:
    """Handle a worker's request to join the job: accept it, reject it, or recognize it as a duplicate."""
    process = (event.worker, event.incarnation)
    known = log_state.workers.get(event.worker)
    if log_state.spec is None or process in log_state.refusals:
        return log_state
    if (
        known is not None
        and known.key == process
        and (known.pid, known.address) == (event.pid, event.address)
    ):
        return _on_registered_again(log_state, known, event, seq)
    if process in log_state.endings:
        return log_state
    reason = _rejection_reason(log_state, known, event)
    if reason:
        return frozen.replace(log_state, refusals=put(log_state.refusals, process, reason))
    if known is not None and known.key not in log_state.endings:
        detail = f"replaced by incarnation {event.incarnation}"
        evidence = make_evidence("join", event.worker, event.worker, detail)
        log_state = end_incarnation(log_state, known.key, Termination("died", evidence, known.node))
    if known is not None and (known.node, known.pid) == (event.node, event.pid):
        log_state = _on_returned(log_state, known)
    log_state = mark_node_found(log_state, event.node)
    log_state = _record_inexact(_retire_address(log_state, event), event)
    worker = Worker(
        worker=event.worker,
        incarnation=event.incarnation,
        node=event.node,
        pid=event.pid,
        address=event.address,
        client_id=event.client_id,
        has_state_of=event.has_state_of,
        seq=seq,
        content=event.terms.content,
        code=event.terms.code,
    )
    return frozen.replace(
        log_state,
        terms=log_state.terms or event.terms,
        workers=put(log_state.workers, event.worker, worker),
        drains=log_state.drains - {event.worker},
    )


def _rejection_reason(log_state: LogState, known: Worker | None, event: WorkerRegistered) -> str:
    """Return the reason why a worker may not join the job, or an empty string if it may."""
    if event.run != log_state.run:
        return f"the worker belongs to run {event.run}, but the current run is {log_state.run}"
    alive = known is not None and known.key not in log_state.endings
    if (
        known is not None
        and alive
        and (event.incarnation <= known.incarnation or event.node != known.node)
    ):
        return (
            f"worker ID {event.worker} is already in use by pid {known.pid} on {known.node} at "
            f"{known.address} (incarnation {known.incarnation})"
        )
    if log_state.terms is None:
        return ""
    strict = log_state.spec is None or log_state.spec.numerics == "strict"
    return (
        configuration_difference(log_state.terms, event.terms)
        or (forbidden_numerics_difference(log_state.terms, event.terms) if strict else "")
        or (script_difference(log_state, event) if strict else "")
        or dataset_difference(log_state, event)
    )


def _record_inexact(log_state: LogState, event: WorkerRegistered) -> LogState:
    """Record that an accepted worker differs in numerics or data, so the run may not be bitwise reproducible."""
    difference = (
        numerics_difference(log_state.terms, event.terms)
        if log_state.terms is not None
        else dataset_change(log_state, event)
    )
    if not difference:
        return log_state
    return frozen.replace(
        log_state, inexact=put(log_state.inexact, (event.worker, event.incarnation), difference)
    )


def _on_registered_again(
    log_state: LogState, known: Worker, event: WorkerRegistered, seq: int
) -> LogState:
    """Handle a worker process that registers a second time, after an eviction or in a new event log."""
    ending = log_state.endings.get(known.key)
    terms = event.terms
    log_state = frozen.replace(log_state, terms=log_state.terms or terms)
    if ending is None:
        return update_worker(
            log_state, known, client_id=event.client_id, content=terms.content, code=terms.code
        )
    if ending.how != "evicted":
        return log_state
    endings = {process: e for process, e in log_state.endings.items() if process != known.key}
    return update_worker(
        frozen.replace(_on_returned(log_state, known), endings=endings),
        known,
        client_id=event.client_id,
        has_state_of=event.has_state_of,
        seq=seq,
        current=False,
        frozen="",
        unreachable="",
    )


def _on_returned(log_state: LogState, known: Worker) -> LogState:
    """Record that an evicted worker has rejoined.

    A node whose workers rejoin too often is quarantined.
    """
    ending = log_state.endings.get(known.key)
    if ending is None or ending.how != "evicted":
        return log_state
    damper = quarantine.record_worker_rejoin(
        log_state.dampers.get(known.node, NodeFailureHistory()), log_state.clock
    )
    return frozen.replace(
        mark_node_found(log_state, known.node), dampers=put(log_state.dampers, known.node, damper)
    )


def _retire_address(log_state: LogState, event: WorkerRegistered) -> LogState:
    """Mark any other worker with the new worker's address as dead, since two processes cannot listen on one port."""
    for other in log_state.workers.values():
        if (
            other.address == event.address
            and other.worker != event.worker
            and other.key not in log_state.endings
        ):
            evidence = make_evidence(
                "join",
                other.worker,
                event.worker,
                f"address {other.address} was taken over by {event.worker}",
            )
            log_state = end_incarnation(
                log_state, other.key, Termination("died", evidence, other.node)
            )
    return log_state


def _on_refused(log_state: LogState, event: WorkerRefused) -> LogState:
    """Record that a worker was rejected, either when it registered or later by the other workers."""
    process = (event.worker, event.incarnation)
    log_state = frozen.replace(log_state, refused=log_state.refused | {process})
    known = live_worker(log_state, *process)
    # The rejection was for a different process with this ID.
    if known is None or process in log_state.refusals:
        return log_state
    evidence = make_evidence(
        "verification", event.worker, "peers", "data or results differ from the other workers'"
    )
    return end_incarnation(
        frozen.replace(log_state, refusals=put(log_state.refusals, process, event.reason)),
        process,
        Termination("died", evidence, known.node),
    )
