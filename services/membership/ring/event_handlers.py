"""Applies the events about a ring's workers, steps, links and members to the state.

Up to three events report the end of a process, in any order: `WorkerDying` when it starts to exit,
`WorkerFailed` when its script raises, and `WorkerExited` when it has been reaped. For a registered
worker that ends unexpectedly, they record the following:

    Recorded so far        WorkerDying   WorkerFailed           WorkerExited
    nothing                termination   termination, failure   termination, failure, exit code
    termination            ignored       failure                failure, exit code
    termination, failure   ignored       ignored                exit code
    exit code              ignored       ignored                ignored

Only `WorkerExited` increments the number of restarts, so each process counts at most once.
A handler returns False if it ignores its event.
"""

from __future__ import annotations

from reknit._utils.errors import EXTERNAL_EXIT_CODES
from reknit.bus.reducer_types import Disconnected
from reknit.events import (
    AgentJoined,
    AgentLeft,
    CheckpointRestored,
    DrainRequested,
    Event,
    JobInexact,
    LeaseLoopChanged,
    Member,
    ProcessStateChanged,
    RingBroken,
    RingRecovered,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.run.lifecycle import suspect_after
from reknit.job.sampling.sample_order import known_schedule
from reknit.job.status.incidents import trace_name
from reknit.job.status.text import exit_line, failure_line
from reknit.services.membership import common_events, quarantine
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.observations import node_key
from reknit.services.membership.state import MembershipState, WorkerIncarnation, key_of

from .registration import on_refused, on_registered
from .run_outcome import count_against_attempt
from .state import Failure, LinkHistory, RingState, Termination, TerminationKind, Worker, names_of

_KEPT_FAILURES = 256  # Limits the size of the state in a long run.


def apply(state: MembershipState[RingState], event: Event, seq: int, trace: str) -> bool:  # noqa: C901, PLR0911, PLR0912 - One case per event.
    """Apply an event to a run in ring mode. `trace` is the traceparent of its publisher."""
    log_state = state.log_state
    match event:
        case WorldChanged():
            if common_events.on_world_changed(state, event):
                _on_ring_changed(state, event, seq)
        case AgentJoined():
            _on_node_joined(state, event, seq)
        case AgentLeft():
            return _on_node_left(log_state, event)
        case WorkerStarted() if log_state.open:
            _on_started(log_state, event)
            return common_events.apply(state, event, seq)
        case DrainRequested(replace=True) if log_state.open:
            if worker := log_state.live_worker(event.target):
                log_state.replacing[worker.worker] = worker.incarnation
            return common_events.apply(state, event, seq)

        case StepsCommitted():
            seconds = event.seconds
            if not log_state.worked_seconds:  # Extrapolate to the steps that a replay has skipped.
                earlier_steps = max(0, event.first - log_state.start_step)
                seconds *= 1 + earlier_steps / max(1, event.last + 1 - event.first)
            log_state.worked_seconds += seconds
            _record_commit(log_state, event.generation, event.last)
        case RingRecovered(generation=log_state.generation) if log_state.world:
            _record_commit(log_state, event.generation, event.step)  # A replay may skip its record.
        case CheckpointRestored():
            _on_restored(log_state, event)
        case WorkerDiverged() if log_state.open and event.unverified_steps:
            log_state.suspect = suspect_after(log_state.suspect, event)
        case RingBroken(generation=log_state.generation):
            return _on_ring_broken(state, event)

        case WorkerRegistered():
            if not on_registered(log_state, event, seq):
                return False
            if key_of(event) not in log_state.member_keys:
                state.local.start_monitoring(event.worker)
            if trace:  # The worker's admission may continue it.
                state.local.join_traces[event.worker] = trace
        case WorkerRefused():
            on_refused(log_state, event)
        case JobInexact():
            log_state.inexact_workers.pop(key_of(event), None)
        case LeaseLoopChanged(has_ended=False) if log_state.open:
            log_state.leasing_workers.add(key_of(event))
        case LeaseLoopChanged() if log_state.open:
            log_state.leasing_workers.discard(key_of(event))

        case WorkerDying() if log_state.open:
            return _on_dying(log_state, event)
        case WorkerFailed(is_root_cause=False) if log_state.open:
            return _on_failed(log_state, event)
        case WorkerExited() if log_state.open:
            return _on_exited(log_state, event)
        case (
            WorkerLeaving()
            | WorkerCaughtUp()
            | WorkerFinished()
            | ProcessStateChanged()
            | WorkerUnreachable()
        ):
            worker = log_state.live_worker(event.worker, event.incarnation)
            return worker is not None and _apply_to_live_worker(state, worker, event)
        case _:
            return common_events.apply(state, event, seq)
    return True


def on_disconnect(state: MembershipState[RingState], client: Disconnected) -> list[Worker]:
    """Record that a worker or its agent has lost the broker, and return the workers to probe."""

    def is_client(name: str, client_id: int) -> bool:
        return client.name == name or 0 != client_id == client.client_id  # A reconnect changes IDs.

    suspects = []
    for worker in state.log_state.live_workers:
        node = state.log_state.nodes.get(worker.node)
        if is_client(worker.worker, worker.client_id):
            key = worker.worker
        elif node and is_client(f"agent/{node.node}", node.client_id):
            key = node_key(node.node)
        else:
            continue
        state.local.disconnected[key] = state.local.now
        suspects.append(worker)
    return suspects


# ----------------------------------------------------------------------------------------- The ring


def _record_commit(log_state: RingState, generation: int, step: int) -> None:
    log_state.has_committed = True
    log_state.committed = max(log_state.committed, step + 1)
    if log_state.committed > log_state.most_committed:  # A repeated step is no progress.
        log_state.most_committed = log_state.committed
        log_state.restarts_without_progress = 0
    if generation == log_state.generation:  # The ring works, so its failures to connect are over.
        _forget_rebuilds(log_state)
        log_state.partitioned.difference_update(names_of(log_state.members))


def _forget_rebuilds(log_state: RingState) -> None:
    log_state.rebuilds_without_progress = 0
    log_state.link_history = LinkHistory()


def _on_restored(log_state: RingState, event: CheckpointRestored) -> None:
    log_state.committed = event.step
    log_state.suspect = suspect_after(log_state.suspect, event)
    if not log_state.has_committed:  # A later restore is a recovery.
        log_state.start_step = event.step
    # A state restored from memory was committed, even if the event log does not show that yet.
    log_state.has_committed |= event.memory
    if restorer := log_state.live_worker(event.worker):
        restorer.has_state = True


def _on_ring_broken(state: MembershipState[RingState], event: RingBroken) -> bool:
    incarnations = dict(state.log_state.member_keys)
    if incarnations.pop(event.worker, None) != event.incarnation or event.peer not in incarnations:
        return False
    state.log_state.breaks.append(event)
    local = state.local
    local.breaks_since = local.timer(local.breaks_since, True)
    # Further reports must not postpone the probe that the first one has scheduled.
    local.failure_reported_at.setdefault(("ring", event.peer), local.now)
    return True


def _inherit_members(log_state: RingState, world: WorldChanged, seq: int) -> None:
    # A member that has died meanwhile does not register again, but needs an entry to be evicted.
    for member in world.members:
        name, key = member.worker, key_of(member)
        inherited = Worker(
            *key, member.node, member.pid, member.address, seq=seq, is_inherited=True
        )
        if log_state.workers.setdefault(name, inherited).key != key:
            log_state.end_process(key, "died", "join", name, "replaced by another process")


def _on_ring_changed(state: MembershipState[RingState], world: WorldChanged, seq: int) -> None:
    log_state = state.log_state
    if log_state.is_inherited:
        _inherit_members(log_state, world, seq)
    before, after = log_state.member_keys, set(map(key_of, world.members))
    if after < before and not world.partitioned:  # Removing a dead worker repairs no other link.
        log_state.link_history = log_state.link_history.among(dict(after))
    elif after == before and log_state.breaks:  # Repeated rebuilds lead to a new order or eviction.
        log_state.break_counts = log_state.count_breaks()
        log_state.rebuilds_without_progress += 1
        log_state.link_history = log_state.link_history.after(log_state.members, log_state.breaks)
    else:
        _forget_rebuilds(log_state)
        log_state.partitioned.update(world.partitioned)

    for member in log_state.members:
        if key_of(member) not in after and not log_state.termination_of(member):
            _evict(log_state, member, world)

    if world.status == "running":
        log_state.has_ring = bool(after)
        workers = list(log_state.workers_of(world.members))
        if not any(worker.has_state for worker in workers):
            for worker in workers:  # They start together, from a checkpoint or the initial weights.
                worker.has_state = True
    else:  # A pause creates no ring. An existing one survives if any of its members remains.
        log_state.has_ring &= bool(before & after)
    _track_failure(state, world)
    if not world.planned:
        log_state.oldest_running_generation = world.generation
    log_state.world, log_state.member_keys, log_state.breaks = world, after, []
    _monitor_new_ring(state, world)


def _track_failure(state: MembershipState[RingState], world: WorldChanged) -> None:
    local, previous = state.local, state.log_state.world
    if previous and previous.status == "running" and world.follows_ring_failure:
        local.failure_trace = trace_name(world.run, previous.generation)
        local.size_before_failure = max(local.size_before_failure, len(previous.members))
    if world.status == "running" and len(world.members) >= local.size_before_failure:
        local.failure_trace, local.size_before_failure = "", 0


def _evict(log_state: RingState, member: Member, world: WorldChanged) -> None:
    key = key_of(member)
    if evidence := [item for item in world.evidence if item.about == member.worker]:
        log_state.endings[key] = Termination("evicted", evidence[0])
    else:  # A newer process has displaced the worker.
        log_state.end_process(key, "evicted", "join", world.decided_by, world.reason)
    if any(item.source == "progress" and item.certain for item in evidence):
        _count_against_node(log_state, member.node, f"{member.worker} hung")


def _monitor_new_ring(state: MembershipState[RingState], world: WorldChanged) -> None:
    local = state.local
    local.removal = None
    local.breaks_since = local.joins_since = local.ready_since = None
    names = set(names_of(state.log_state.waiting))
    for name, incarnation in state.log_state.member_keys:
        names.add(name)
        heartbeat = local.worker_heartbeats.get(name)
        if name not in local.windows or (heartbeat and heartbeat.incarnation != incarnation):
            local.start_monitoring(name)
        if world.status == "running":
            local.join_traces.pop(name, None)

    # Forget the workers that have left, and the reports about the links of the previous ring.
    for observations in local.windows, local.worker_heartbeats, local.pending_probes:
        for key in observations.keys() - names:
            if not key.startswith(node_key("")):
                del observations[key]
    for source, name in list(local.failure_reported_at):
        if source == "ring" or name not in names:
            del local.failure_reported_at[source, name]


# ----------------------------------------------------------------------------- The life of a worker


def _on_node_joined(state: MembershipState[RingState], event: AgentJoined, seq: int) -> None:
    log_state = state.log_state
    for worker in log_state.workers.values() if event.is_reregistration else ():
        if worker.node == event.node:
            # A worker that has arrived before its node would appear to have a previous agent.
            worker.seq = max(worker.seq, seq)
    if common_events.on_node_joined(state, event, seq):
        log_state.last_exit = None
        for process in list(log_state.started_processes.values()):
            if process.node == event.node:  # It belongs to the previous agent.
                del log_state.started_processes[process.worker]


def _on_node_left(log_state: RingState, event: AgentLeft) -> bool:
    name = event.node
    processes = [key for key, node in log_state.live_process_nodes.items() if node == name]
    has_live_process = any(
        key in log_state.leasing_workers or log_state.is_registered(key) for key in processes
    )
    if not common_events.on_node_left(log_state, event, has_live_process=has_live_process):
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


def _on_started(log_state: RingState, event: WorkerStarted) -> None:
    """Record a forked process, and mark the processes that it supersedes as dead."""
    log_state.started_processes[event.worker] = event
    node = log_state.nodes.get(event.node)
    for worker in log_state.workers.values():
        # A new agent's workers may register before its `node.joined` is stored, so an old worker
        # must also have a lower incarnation. Incarnations derive from the node's clock.
        is_older = worker.node == event.node and worker.incarnation < event.incarnation
        if not is_older or worker.key in log_state.endings:
            continue
        if node and worker.seq < node.seq:
            detail = f"agent of {event.node} was restarted"
        elif worker.worker == event.worker:
            detail = f"restarted by its agent (pid {event.pid})"
        else:
            continue
        log_state.end_process(worker.key, "died", "join", event.node, detail)


def _apply_to_live_worker(state: MembershipState[RingState], worker: Worker, event: Event) -> bool:
    log_state, local, name, key = state.log_state, state.local, worker.worker, worker.key
    match event:
        case WorkerLeaving(idle=True):  # It has handed over its slots.
            cause = f": {event.reason}" if event.reason else ""
            log_state.end_process(key, "left", "leave", name, f"left gracefully{cause}")
        case WorkerLeaving():
            worker.leaving, worker.unsaved = True, event.unsaved
        case WorkerCaughtUp() if key in log_state.member_keys:
            worker.has_state = True
        case WorkerFinished() if log_state.open:
            detail = f"finished at step {event.step}"
            ending = log_state.end_process(key, "finished", "leave", name, detail)
            ending.generation = event.generation
            is_interrupted = event.interrupted or _is_exit_requested(log_state, worker)
            if not is_interrupted or _is_last_step(log_state, event.step):
                ending.complete = True
                log_state.completions.append(event)
        case ProcessStateChanged():
            local.failure_reported_at["frozen", name] = local.now
            worker.frozen_state = event.state if event.is_stuck else None
        case WorkerUnreachable(address=worker.address):
            local.failure_reported_at["unreachable", name] = local.now
            if event.lost:  # If the worker is alive after all, its agent replaces it.
                log_state.end_process(key, "died", "unreachable", event.observer, event.error)
            elif event.refused:
                how: TerminationKind = "left" if _is_exit_requested(log_state, worker) else "died"
                detail = f"connection to {event.address} refused"
                log_state.end_process(key, how, "refused", event.observer, detail)
            else:  # A timeout is only evidence.
                worker.probe_error = event.error or "no response"
        case _:
            return False
    return True


def _is_exit_requested(log_state: RingState, worker: Worker) -> bool:
    if log_state.completions and not worker.has_state:
        return True  # No peer remains to send the state, so the worker exits by itself.
    return bool(log_state.stop_request) or log_state.is_leaving(worker)


def _is_last_step(log_state: RingState, step: int) -> bool:
    if not log_state.terms:
        return False
    schedule = known_schedule(log_state.terms)  # An invalid configuration schedules no steps.
    return schedule is None or step >= schedule.steps


def _ended_process(log_state: RingState, event: WorkerDying | WorkerExited) -> WorkerIncarnation:
    # A worker that was evicted and has rejoined has a higher incarnation than its agent reports.
    worker = log_state.workers.get(event.worker)
    if worker and worker.is_process(event.node, event.pid):
        return event.worker, max(worker.incarnation, event.incarnation)
    return key_of(event)


def _is_from_current_run(log_state: RingState, process: WorkerIncarnation) -> bool:
    forked = log_state.started_processes.get(process[0])
    if forked and key_of(forked) == process:
        return True
    return process in log_state.endings or log_state.is_registered(process)


def _on_dying(log_state: RingState, event: WorkerDying) -> bool:
    exiting = [log_state.live_worker(*_ended_process(log_state, event))]
    # One membership change also removes the workers that were killed with this one.
    for name, pid in event.others.items():
        other = log_state.live_worker(name)
        if other and other.is_process(event.node, pid):
            exiting.append(other)
    for worker in filter(None, exiting):
        is_graceful = event.expected or _is_exit_requested(log_state, worker)
        how: TerminationKind = "left" if is_graceful else "died"
        detail = f"process {worker.pid} is exiting"
        log_state.end_process(worker.key, how, "dying", f"agent of {event.node}", detail)
    return any(exiting)


def _on_failed(log_state: RingState, event: WorkerFailed) -> bool:
    process = key_of(event)
    ending = log_state.endings.get(process)
    is_explained = ending and (ending.how != "died" or _failures_of(log_state, process))
    if is_explained or not _is_from_current_run(log_state, process):
        return False

    failure = _add_failure(log_state, process, failure_line(event), event.step)
    failure.error_type, failure.usage_error = event.error_type, event.usage_error
    _count_failure(log_state, failure)
    evidence = make_evidence("exit", event.worker, event.worker, f"script raised {failure.text}")
    if ending:  # The death was reported first, and this event supplies the cause.
        ending.evidence = evidence
    elif failure.registered:  # Otherwise, the exit that follows ends the process.
        log_state.endings[process] = Termination("died", evidence)
    return True


def _on_exited(log_state: RingState, event: WorkerExited) -> bool:
    process = _ended_process(log_state, event)
    ending = log_state.endings.get(process)
    if (ending and ending.code is not None) or not _is_from_current_run(log_state, process):
        return False

    how: TerminationKind = "left"
    if not _is_graceful_exit(log_state, process, event):
        how = "died"
        _count_unexpected_exit(log_state, process, event)
    if not ending:
        detail = f"process exited ({exit_line(event)})"
        ending = log_state.end_process(process, how, "exit", f"agent of {event.node}", detail)
        ending.asked_to_leave = event.asked_to_leave
    ending.code = event.code
    return True


def _is_graceful_exit(
    log_state: RingState, process: WorkerIncarnation, event: WorkerExited
) -> bool:
    if event.expected or log_state.stop_request:
        return True
    if event.code == 0 and (log_state.completions or not log_state.is_registered(process)):
        return True  # The script joined too late, or succeeded without joining the ring.
    # Draining a worker that has already died does not excuse its death. A refused one must exit.
    if ending := log_state.endings.get(process):
        return ending.is_graceful or ending.evidence.source == "verification"
    worker = log_state.live_worker(*process)
    return worker is not None and log_state.is_leaving(worker)


def _count_unexpected_exit(
    log_state: RingState, process: WorkerIncarnation, event: WorkerExited
) -> None:
    # A worker that waits on a quarantined node uses up no restart. This must be checked first,
    # because its failure may itself quarantine the node.
    history = log_state.node_histories.get(event.node)
    is_quarantined = history and log_state.clock < history.quarantined_until
    if not _failures_of(log_state, process):
        failure = _add_failure(log_state, process, exit_line(event), event.last_step)
        failure.log = event.log
        if event.code in EXTERNAL_EXIT_CODES or quarantine.is_external(event):
            failure.cause = "external"
        else:
            failure.cause = "crash" if event.code < 0 or event.signal else "exit"
        _count_failure(log_state, failure)
    counts = any(failure.counts_as_restart for failure in _failures_of(log_state, process))
    if counts and (process in log_state.member_keys or not is_quarantined):
        log_state.restarts += 1
        log_state.restarts_without_progress += 1


def _failures_of(log_state: RingState, process: WorkerIncarnation) -> list[Failure]:
    return [each for each in log_state.failures if key_of(each) == process]


def _add_failure(log_state: RingState, process: WorkerIncarnation, text: str, step: int) -> Failure:
    # A worker can fail before the earlier steps have been reported. Its exception would then look
    # like an error before the first step, which ends the run without a retry.
    log_state.has_committed |= step > log_state.start_step
    failure = Failure(
        *process,
        text,
        step if step >= 0 else log_state.committed,
        log_state.committed,
        registered=log_state.is_registered(process),
        leased=process in log_state.leasing_workers,
    )
    log_state.failures.append(failure)
    del log_state.failures[:-_KEPT_FAILURES]
    return failure


def _count_failure(log_state: RingState, failure: Failure) -> None:
    if failure.leased or failure.cause == "external":
        return  # A failure in a leased shard counts against the shard instead.
    if failure.is_script_error:
        count_against_attempt(log_state, failure)
    name = failure.worker
    if owner := log_state.workers.get(name) or log_state.started_processes.get(name):
        _count_against_node(log_state, owner.node, failure.text)


def _count_against_node(log_state: RingState, node: str, text: str) -> None:
    alone = len(log_state.present_nodes) <= 1
    quarantine.record_failure(log_state.node_histories, node, log_state.clock, text, alone=alone)
