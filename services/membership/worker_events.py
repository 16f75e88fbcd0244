"""Applies the events about the start, the state and the exit of worker processes to `LogState`.

Up to three events report the end of a process, in any order: `WorkerDying` when it starts to exit,
`WorkerFailed` when its script raises, and `WorkerExited` when it has been reaped. Together they
produce one `Termination` and, if the end was unexpected, one `Failure` (see `worker_failures`).
For a registered worker of a ring that ends unexpectedly, they have these effects:

    Recorded so far        WorkerDying   WorkerFailed           WorkerExited
    nothing                termination   termination, failure   termination, failure, exit code
    termination            ignored       failure                failure, exit code
    termination, failure   ignored       ignored                exit code
    exit code              ignored       ignored                ignored

Only `WorkerExited` increments the number of restarts, so each process counts at most once.

The first event decides whether the `Termination` is graceful. Before the exit code is known,
`_is_exit_requested` excuses a stop or a drain. `_is_graceful_exit` also considers the exit code.
"""

from __future__ import annotations

from reknit._utils import frozen
from reknit.events import (
    Event,
    LeaseLoopChanged,
    ProcessStateChanged,
    RunConfiguration,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorkerUnreachable,
)
from reknit.job.sampling.sample_order import known_schedule
from reknit.job.status.text import exit_line, failure_line

from .evidence import make_evidence
from .participants import (
    StartedProcess,
    Termination,
    TerminationKind,
    Worker,
    WorkerIncarnation,
)
from .ring.registration import on_refused, on_registered
from .state import LogState
from .state_updates import (
    end_incarnation,
    end_worker,
    find_live_worker,
    live_incarnation,
    mark_node_found,
    put,
    update_worker,
)
from .worker_failures import count_unexpected_exit, failures_of, record_failure


def apply_worker_event(log_state: LogState, event: Event, seq: int) -> LogState:
    """Return the state after an event about a worker, or the same object if nothing changes."""
    match event:
        case WorkerStarted() if log_state.open:
            log_state = _on_started(log_state, event)
        case WorkerRegistered():
            log_state = on_registered(log_state, event, seq)
        case WorkerRefused():
            log_state = on_refused(log_state, event)
        case WorkerDying() if log_state.open:
            log_state = _mark_exiting(log_state, event)
        # `restart.event_handlers` records the exits and the root causes of restart mode. A failure
        # in ring mode is never marked as a root cause.
        case WorkerExited() if log_state.open and log_state.mode != "restart":
            log_state = _on_exited(log_state, event)
        case WorkerFailed() if log_state.open and not event.is_root_cause:
            log_state = _on_failed(log_state, event)
        case LeaseLoopChanged() if log_state.open:
            process = {(event.worker, event.incarnation)}
            leasing = (
                log_state.leasing_workers - process
                if event.has_ended
                else log_state.leasing_workers | process
            )
            log_state = frozen.replace(log_state, leasing_workers=leasing)
        case (
            WorkerLeaving()
            | WorkerCaughtUp()
            | WorkerFinished()
            | ProcessStateChanged()
            | WorkerUnreachable()
        ):
            if worker := live_incarnation(log_state, event.worker, event.incarnation):
                log_state = _apply_to_live_worker(log_state, worker, event)
    return log_state


def _apply_to_live_worker(log_state: LogState, worker: Worker, event: Event) -> LogState:
    match event:
        case WorkerLeaving():
            return _on_leaving(log_state, worker, event)
        case WorkerCaughtUp() if worker.key in log_state.member_keys:
            return update_worker(log_state, worker, has_state=True)
        case WorkerFinished() if log_state.open:
            return _on_finished(log_state, worker, event)
        case ProcessStateChanged():
            frozen_state = event.state if event.is_stuck else None
            return update_worker(log_state, worker, frozen_state=frozen_state)
        case WorkerUnreachable(address=worker.address):
            return _on_unreachable(log_state, worker, event)
    return log_state


def _on_leaving(log_state: LogState, worker: Worker, event: WorkerLeaving) -> LogState:
    if not event.idle:
        return update_worker(log_state, worker, leaving=True, unsaved=event.unsaved)

    # The worker has handed over its slots, so the ring can continue without it.
    detail = "left gracefully"
    if event.reason:
        detail += f": {event.reason}"
    evidence = make_evidence("leave", event.worker, event.worker, detail)
    return end_worker(log_state, worker, "left", evidence)


def _on_started(log_state: LogState, event: WorkerStarted) -> LogState:
    """Record a forked process, and mark the processes that it supersedes as dead."""
    log_state = _end_previous_agent_workers(log_state, event)
    previous = find_live_worker(log_state, event.worker)
    if previous is not None and _is_older_on_same_node(previous, event):
        detail = f"restarted by its agent (pid {event.pid})"
        evidence = make_evidence("join", event.worker, event.node, detail)
        log_state = end_worker(log_state, previous, "died", evidence)

    started = log_state.started_processes
    if log_state.mode == "ring":  # In restart mode, `node.ready` lists the processes.
        process = StartedProcess(event.worker, event.incarnation, event.node)
        started = put(started, event.worker, process)
    log_state = mark_node_found(log_state, event.node)
    drains = log_state.drains - {event.worker}  # A drain does not apply to the worker's successor.
    return frozen.replace(log_state, started_processes=started, drains=drains)


def _is_older_on_same_node(worker: Worker, event: WorkerStarted) -> bool:
    return worker.node == event.node and worker.incarnation < event.incarnation


def _end_previous_agent_workers(log_state: LogState, event: WorkerStarted) -> LogState:
    """Mark the workers of a node's previous agent as dead, since a node has only one agent.

    The join order alone does not identify those workers, because the new agent's workers may
    register before its `node.joined` is stored. An old worker must therefore also have a lower
    incarnation than `event`. Incarnations derive from the node's clock at the time of the fork.
    """
    node = log_state.nodes.get(event.node)
    if node is None:
        return log_state
    for worker in log_state.workers.values():
        has_previous_agent = worker.seq < node.seq and _is_older_on_same_node(worker, event)
        if has_previous_agent and worker.key not in log_state.endings:
            detail = f"agent of {event.node} was restarted"
            evidence = make_evidence("join", worker.worker, event.node, detail)
            log_state = end_worker(log_state, worker, "died", evidence)
    return log_state


def _is_from_current_run(log_state: LogState, process: WorkerIncarnation) -> bool:
    """Return whether the process was forked or admitted during this run."""
    if process in log_state.endings or log_state.is_registered(process):
        return True
    name, incarnation = process
    forked = log_state.started_processes.get(name)
    return forked is not None and forked.incarnation == incarnation


def _ended_incarnation(log_state: LogState, event: WorkerDying | WorkerExited) -> WorkerIncarnation:
    """Return the worker ID and incarnation number of the process that an exit event refers to.

    If the worker was evicted and rejoined, its incarnation number is higher than the one that its
    agent reports.
    """
    worker = log_state.workers.get(event.worker)
    if worker is not None and worker.is_process(event.node, event.pid):
        return event.worker, max(worker.incarnation, event.incarnation)
    return event.worker, event.incarnation


def _mark_exiting(log_state: LogState, event: WorkerDying) -> LogState:
    """Mark a worker as terminated when its process starts to exit, so that recovery starts early.

    `event.others` lists the workers that were killed with it, so that one membership change removes
    them all. A later `WorkerFailed` or `WorkerExited` records each `Failure`.
    """
    exiting = []
    if worker := live_incarnation(log_state, *_ended_incarnation(log_state, event)):
        exiting.append(worker)
    for name, pid in event.others.items():
        worker = find_live_worker(log_state, name)
        if worker is not None and worker.is_process(event.node, pid):
            exiting.append(worker)

    for worker in exiting:
        detail = f"process {worker.pid} is exiting"
        evidence = make_evidence("dying", worker.worker, f"agent of {event.node}", detail)
        is_graceful = event.expected or _is_exit_requested(log_state, worker)
        how: TerminationKind = "left" if is_graceful else "died"
        log_state = end_worker(log_state, worker, how, evidence)
    return log_state


def _is_exit_requested(log_state: LogState, worker: Worker) -> bool:
    if not worker.has_state and log_state.has_completed():
        return True  # No peer remains to send the state, so the worker exits by itself.
    return log_state.stop_request is not None or log_state.is_leaving(worker)


def _on_exited(log_state: LogState, event: WorkerExited) -> LogState:
    """Record a process's exit status once, and count the exit if it was unexpected.

    If an earlier event has created the `Termination`, only the exit code is added to it.
    """
    process = _ended_incarnation(log_state, event)
    ending = log_state.endings.get(process)
    is_duplicate = ending is not None and ending.is_reaped
    if is_duplicate or not _is_from_current_run(log_state, process):
        return log_state

    how: TerminationKind = "left"
    if not _is_graceful_exit(log_state, process, event):
        how = "died"
        log_state = count_unexpected_exit(log_state, process, event)
    if ending is None:
        detail = f"process exited ({exit_line(event)})"
        evidence = make_evidence("exit", event.worker, f"agent of {event.node}", detail)
        ending = Termination(how, evidence, event.node, asked_to_leave=event.asked_to_leave)
    return end_incarnation(log_state, process, frozen.replace(ending, code=event.code))


def _is_graceful_exit(log_state: LogState, process: WorkerIncarnation, event: WorkerExited) -> bool:
    """Return whether an exit does not count as a failure.

    An earlier `Termination` takes precedence over a drain, so that draining a worker that has
    already died does not excuse its death.
    """
    if event.expected or log_state.stop_request is not None:
        return True
    if event.code == 0 and (not log_state.is_registered(process) or log_state.has_completed()):
        return True  # The script succeeded without joining the ring, or joined too late.
    if ending := log_state.endings.get(process):
        return ending.is_graceful or ending.was_refused
    worker = live_incarnation(log_state, *process)
    return worker is not None and log_state.is_leaving(worker)


def _on_failed(log_state: LogState, event: WorkerFailed) -> LogState:
    """Record an exception of the script, which may be reported before or after the exit."""
    process = (event.worker, event.incarnation)
    if not _is_from_current_run(log_state, process):
        return log_state
    ending = log_state.endings.get(process)
    if ending is not None and not _is_unexplained_death(log_state, process, ending):
        return log_state

    worker = live_incarnation(log_state, *process)
    log_state = record_failure(log_state, process, event)
    evidence = make_evidence(
        "exit", event.worker, event.worker, f"script raised {failure_line(event)}"
    )
    if ending is not None:  # The death was reported first, and this event supplies the cause.
        return end_incarnation(log_state, process, frozen.replace(ending, evidence=evidence))
    if worker is None:
        return log_state  # The exit event that follows ends the incarnation.
    return end_worker(log_state, worker, "died", evidence)


def _is_unexplained_death(
    log_state: LogState, process: WorkerIncarnation, ending: Termination
) -> bool:
    return ending.how == "died" and not failures_of(log_state, process)


def _on_finished(log_state: LogState, worker: Worker, event: WorkerFinished) -> LogState:
    """Record the end of a worker's loop, which is incomplete if interrupted with steps left."""
    is_interrupted = event.interrupted or _is_exit_requested(log_state, worker)
    complete = not is_interrupted or _is_last_step(log_state.terms, event.step)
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


def _is_last_step(terms: RunConfiguration | None, step: int) -> bool:
    """Return whether the run's sample schedule has no steps left after ``step`` steps."""
    if terms is None:
        return False  # No worker has registered, so training has not started.
    schedule = known_schedule(terms)
    if schedule is None:
        return True  # The configuration is invalid, so it schedules no steps.
    return step >= schedule.steps


def _on_unreachable(log_state: LogState, worker: Worker, event: WorkerUnreachable) -> LogState:
    """Apply a failed probe. A refused connection ends the worker; a timeout is only evidence.

    A worker also ends if it is *lost*: it is not a member, and both it and its agent have stopped
    sending heartbeats.
    """
    if event.lost:  # If the worker is alive after all, its agent replaces it.
        evidence = make_evidence("unreachable", event.worker, event.observer, event.error)
        return end_worker(log_state, worker, "died", evidence)
    if not event.refused:
        return update_worker(log_state, worker, probe_error=event.error or "no response")

    detail = f"connection to {event.address} refused"
    evidence = make_evidence("refused", event.worker, event.observer, detail)
    how: TerminationKind = "left" if _is_exit_requested(log_state, worker) else "died"
    return end_worker(log_state, worker, how, evidence)
