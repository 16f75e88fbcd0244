"""Applies the events about the start, the state and the exit of worker processes to `LogState`."""

from __future__ import annotations

import functools
from typing import Literal

from reknit._utils import frozen
from reknit._utils.errors import EXTERNAL_EXIT_CODES
from reknit._utils.formatting import exception_line
from reknit.events import (
    Event,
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
)
from reknit.job.sampling.sample_order import known_schedule
from reknit.job.status.exit_status import failure_line

from . import quarantine
from .evidence import make_evidence
from .participants import (
    Failure,
    StartedProcess,
    Termination,
    TerminationKind,
    Worker,
    WorkerIncarnation,
    key_of,
)
from .ring import retries
from .ring.registration import on_refused, on_registered
from .state import LogState
from .state_updates import (
    count_node_failure,
    end_incarnation,
    end_worker,
    find_live_worker,
    live_incarnation,
    mark_node_found,
    put,
    update_worker,
)

_KEPT_FAILURES = 256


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
        case WorkerExited() if log_state.open:
            log_state = _on_exited(log_state, event)
        case WorkerFailed() if log_state.open and not event.is_root_cause:
            log_state = _on_failed(log_state, event)
        case WorkerLeasing() if log_state.open:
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
            | WorkerStuck()
            | WorkerUnreachable()
        ):
            if worker := live_incarnation(log_state, event.worker, event.incarnation):
                log_state = _apply_to_live_worker(log_state, worker, event)
    return log_state


def _apply_to_live_worker(log_state: LogState, worker: Worker, event: Event) -> LogState:
    match event:
        case WorkerLeaving():
            return _on_leaving(log_state, worker, event)
        case WorkerCaughtUp():
            return update_worker(log_state, worker, has_state=True)
        case WorkerFinished() if log_state.open:
            return _on_finished(log_state, worker, event)
        case WorkerStuck():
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
    return frozen.replace(
        log_state, started_processes=started, drains=log_state.drains - {event.worker}
    )


def _is_older_on_same_node(worker: Worker, event: WorkerStarted) -> bool:
    return worker.node == event.node and worker.incarnation < event.incarnation


def _end_previous_agent_workers(log_state: LogState, event: WorkerStarted) -> LogState:
    """Mark the workers of a node's previous agent as dead, since a node has only one agent.

    The new agent's workers may register before its `node.joined` is stored. Their incarnation
    numbers are higher.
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

    The exit event that follows supplies the cause.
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
    return log_state.stop_request is not None or log_state.is_leaving(worker)


def _keep_clock(log_state: LogState) -> LogState:
    """Return a copy, since `apply_event` discards the advanced clock if it gets the same object."""
    return frozen.replace(log_state)


def _on_exited(log_state: LogState, event: WorkerExited) -> LogState:
    """Record a process's exit status once, and count the exit if it was unexpected.

    An earlier event may already have ended the incarnation. Its cause is kept.
    """
    if log_state.mode == "restart":
        return _keep_clock(log_state)  # `restart.event_handlers` records the exit.

    process = _ended_incarnation(log_state, event)
    ending = log_state.endings.get(process)
    is_duplicate = ending is not None and ending.code is not None
    if is_duplicate or not _is_from_current_run(log_state, process):
        return log_state

    how: TerminationKind = "left"
    if not _is_graceful_exit(log_state, process, event):
        how = "died"
        log_state = _count_unexpected_exit(log_state, process, event)
    if ending is None:
        detail = f"process exited ({_describe_exit(event)})"
        evidence = make_evidence("exit", event.worker, f"agent of {event.node}", detail)
        ending = Termination(how, evidence, event.node, asked_to_leave=event.asked_to_leave)
    return end_incarnation(log_state, process, frozen.replace(ending, code=event.code))


def _is_graceful_exit(log_state: LogState, process: WorkerIncarnation, event: WorkerExited) -> bool:
    if event.expected or log_state.stop_request is not None:
        return True
    if event.code == 0 and not log_state.is_registered(process):
        return True  # The script succeeded without joining the ring.
    if ending := log_state.endings.get(process):
        was_refused = ending.evidence.source == "verification"
        return ending.is_graceful or was_refused
    worker = live_incarnation(log_state, *process)
    return worker is not None and log_state.is_leaving(worker)


def _count_unexpected_exit(
    log_state: LogState, process: WorkerIncarnation, event: WorkerExited
) -> LogState:
    """Record the failure unless `WorkerFailed` has done so, and count it as a restart if due."""
    # Recording the failure may itself quarantine the node, so this must be checked first.
    is_exempt = _is_quarantined_non_member(log_state, event.node, process)
    if not _failures_of(log_state, process):
        registered = log_state.is_registered(process)
        log_state = _record_failure(log_state, process, event, registered=registered)

    if not is_exempt and any(
        failure.counts_as_restart for failure in _failures_of(log_state, process)
    ):
        return frozen.replace(log_state, restarts=log_state.restarts + 1)
    return log_state


def _failures_of(log_state: LogState, process: WorkerIncarnation) -> list[Failure]:
    return [failure for failure in log_state.failures if key_of(failure) == process]


def _is_quarantined_non_member(log_state: LogState, node: str, process: WorkerIncarnation) -> bool:
    """Return whether a worker is on a quarantined node and has not joined the job.

    The failure of such a worker does not count toward `--max-restarts`.
    """
    if process in log_state.member_keys:
        return False
    history = log_state.node_histories.get(node)
    return history is not None and log_state.clock < history.quarantined_until


def _describe_exit(event: WorkerExited) -> str:
    """Describe a process exit: the signal, or the exit code and the error in stderr."""
    if event.code < 0 or event.signal:
        text = f"signal {-event.code}" if event.code < 0 else f"signal {event.signal}"
        if event.out_of_memory:
            text += ", out of memory"
        return text

    text = f"exit code {event.code}"
    cause = exception_line(event.stderr_tail)
    if event.code != 0 and cause:
        text += f": {cause}"
    return text


def _on_failed(log_state: LogState, event: WorkerFailed) -> LogState:
    """Record an exception of the script, which may be reported before or after the exit."""
    process = (event.worker, event.incarnation)
    if not _is_from_current_run(log_state, process):
        return log_state
    before = log_state.endings.get(process)
    if before is not None:
        lacks_cause = before.how == "died" and not _failures_of(log_state, process)
        if not lacks_cause:
            return log_state

    worker = live_incarnation(log_state, *process)
    log_state = _record_failure(log_state, process, event, registered=worker is not None)
    evidence = make_evidence(
        "exit", event.worker, event.worker, f"script raised {failure_line(event)}"
    )
    if before is not None:  # The exit was reported first, and this event supplies the cause.
        return end_incarnation(log_state, process, frozen.replace(before, evidence=evidence))
    if worker is None:
        return log_state  # The exit event that follows ends the incarnation.
    return end_worker(log_state, worker, "died", evidence)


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
    """Record a failure, and count it against the worker's node if the node may be at fault."""
    name, incarnation = process
    step = event.step if isinstance(event, WorkerFailed) else event.last_step
    failed_step = step if step >= 0 else log_state.committed
    new_failure = functools.partial(
        Failure,
        worker=name,
        incarnation=incarnation,
        step=failed_step,
        registered=registered,
        committed=log_state.committed,
        at=log_state.clock,
        leased=process in log_state.leasing_workers,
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
        attempt = retries.with_failure(log_state, failure)
        failure = frozen.replace(failure, counts_as_restart=attempt.counted_process == process)
        log_state = frozen.replace(log_state, ring_attempt=attempt)

    # A failure in a leased shard counts against the shard.
    if not failure.leased and failure.cause != "external":
        owner = log_state.workers.get(name, log_state.started_processes.get(name))
        if owner is not None:
            log_state = count_node_failure(log_state, owner.node, failure.text)

    if step > log_state.start_step:
        # The earlier steps are committed, even if their ledger records have not arrived yet.
        log_state = frozen.replace(log_state, has_committed=True)
    return frozen.replace(log_state, failures=(*log_state.failures, failure)[-_KEPT_FAILURES:])


def _on_finished(log_state: LogState, worker: Worker, event: WorkerFinished) -> LogState:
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


def _is_last_step(terms: Terms | None, step: int) -> bool:
    """Return whether no step is known to follow ``step`` in a run that has a configuration."""
    if terms is None:
        return False
    schedule = known_schedule(terms)
    if schedule is None:
        return True  # The length of the run is unknown, so any step may be the last.
    return step >= schedule.steps


def _on_unreachable(log_state: LogState, worker: Worker, event: WorkerUnreachable) -> LogState:
    """Apply a failed probe. A refusal or a loss ends the worker; a timeout is only evidence."""
    if event.lost:  # If the worker is alive after all, its agent replaces it.
        evidence = make_evidence("unreachable", event.worker, event.observer, event.error)
        return end_worker(log_state, worker, "died", evidence)
    if not event.refused:
        return update_worker(log_state, worker, probe_error=event.error or "no response")

    detail = f"connection to {event.address} refused"
    evidence = make_evidence("refused", event.worker, event.observer, detail)
    how: TerminationKind = "left" if _is_exit_requested(log_state, worker) else "died"
    return end_worker(log_state, worker, how, evidence)
