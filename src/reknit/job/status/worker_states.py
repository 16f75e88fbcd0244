"""Updates a job's status with the events about one worker. All functions are pure.

In ring mode, a worker normally passes through these states::

    starting -> ready -> (syncing) -> active or spare -> (leaving) -> finished

In restart mode, `node.ready` makes a process `ready`, or `spare` during an attempt, and the start
of an attempt makes its ranks `active`. In both modes, a worker that is evicted or unreachable
becomes `lost`, and a rejected worker becomes `refused`. A worker becomes `dead` if it exits
unexpectedly, or with any exit code after it was lost.

`memberships` has the transitions that a membership change causes.
"""

from __future__ import annotations

from reknit._utils import frozen
from reknit.events import (
    ProcessStateChanged,
    WorkerCaughtUp,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorkerUnreachable,
)

from .exit_status import describe_worker_exit, exited_cleanly, failure_line
from .nodes import (
    count_exit,
    mark_node_found,
)
from .status import (
    GONE,
    Status,
    WorkerState,
    WorkerStatus,
)

WorkerEvent = (
    WorkerStarted
    | WorkerRegistered
    | WorkerRefused
    | WorkerExited
    | WorkerFailed
    | WorkerLeaving
    | WorkerCaughtUp
    | WorkerFinished
    | ProcessStateChanged
    | WorkerUnreachable
)


def apply_worker_event(status: Status, event: WorkerEvent, now: float) -> Status:
    """Update the job status with an event about one worker, such as its start, failure or exit."""
    name = event.worker
    incarnation = event.incarnation
    previous = status.workers.get(name)
    if previous is not None and incarnation < previous.incarnation:
        return status
    if isinstance(event, WorkerUnreachable) and not event.refused and not event.lost:
        return status  # A timeout alone does not prove that the worker has failed.
    if previous is None or incarnation > previous.incarnation:
        previous = WorkerStatus(name, incarnation, since=now)

    # First apply the effects on the job and the node. `_next_worker_status` updates the worker.
    is_registered = previous.state not in ("starting", "refused", *GONE)
    match event:
        case WorkerStarted():
            status = mark_node_found(status, event.node)
        case WorkerRegistered():
            if status.terms is None and event.run == status.run:
                status = frozen.replace(status, terms=event.terms)
            if is_registered:
                return status  # The worker registered again after reconnecting to the broker.
            status = mark_node_found(status, event.node)
        case WorkerExited():
            status = count_exit(status, previous, event)
    worker = _next_worker_status(previous, event, status)
    return frozen.replace(status, workers={**status.workers, name: worker})


def _state_after_sync(status: Status, worker: WorkerStatus) -> WorkerState:
    member = status.find_member(worker.worker)
    if member is None or member.incarnation != worker.incarnation:
        return "ready"
    return member.role


def _next_worker_status(  # noqa: C901, PLR0911, PLR0912 - One case per event type.
    worker: WorkerStatus, event: WorkerEvent, status: Status
) -> WorkerStatus:
    """Return a worker's status after an event."""
    match event:
        case WorkerStarted():
            return frozen.replace(worker, node=event.node, pid=event.pid)
        case WorkerRegistered():
            return frozen.replace(
                worker,
                node=event.node,
                pid=event.pid,
                state="ready",
                note="",
                has_current_state=False,
            )
        case WorkerCaughtUp():
            if worker.state == "syncing":
                worker = frozen.replace(
                    worker,
                    state=_state_after_sync(status, worker),
                    note=f"caught up at step {event.step}",
                )
            return frozen.replace(worker, has_current_state=True)
        case WorkerRefused():
            return frozen.replace(worker, state="refused", note=event.reason)
        case WorkerExited():
            has_finished = exited_cleanly(event) and worker.state != "lost"
            state: WorkerState = "finished" if has_finished else "dead"
            return frozen.replace(
                worker,
                node=event.node,
                state=state,
                note=describe_worker_exit(event),
                exit=event,
                stuck_reason="",
            )
        case WorkerFailed():
            return frozen.replace(worker, note=failure_line(event))
        case WorkerLeaving():
            if worker.exit is not None or worker.state == "lost":
                return worker  # The exit or the loss was reported before this request was stored.
            return frozen.replace(worker, state="leaving", note=event.reason)
        case WorkerFinished():
            return frozen.replace(
                worker, state="finished", note=f"finished after step {event.step}"
            )
        case WorkerUnreachable():
            note = event.error if event.lost else f"connection to {event.address} was refused"
            if worker.state in GONE:
                return worker
            return frozen.replace(worker, state="lost", note=note, has_current_state=False)
        case ProcessStateChanged():
            stuck = event.state if event.is_stuck else ""
            return frozen.replace(worker, stuck_reason=stuck)
