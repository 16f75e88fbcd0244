"""Tracks the assignment of work items (shards) to workers, based on the event log.

All functions are pure.

A `WorkQueue` is the state of one lease. Each shard is in exactly one of the sets `again`, `todo`,
`later`, `held`, `done` and `failed_shards`, and moves between them as follows::

    todo, again, later -> held             A grant assigns it to a worker.
    held               -> done             The worker completes it.
    held               -> again            The worker returns it or exits.
    held               -> later            It fails, and has tries left.
    held               -> failed_shards    It fails on its last try.
    failed_shards      -> again            A user requeues it, or a new run resumes the lease.

Assignments have no timeout, because agents report the failures of their workers. The shards of a
worker that has exited are requeued immediately. If the worker may still be alive, for example
because its node is unreachable, its shards become available to other workers, but its results are
accepted until the shards are reassigned.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from reknit._utils.errors import EXTERNAL_EXIT_CODES, StateError
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    FailedShard,
    Grant,
    JobFinished,
    JobSubmitted,
    LeaseGranted,
    Logged,
    ResultsPublished,
    ShardResult,
    ShardsReported,
    ShardsRequeued,
    Spans,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerLeasing,
    WorkerStarted,
    WorkerStuck,
    WorldChanged,
)
from reknit.job.run import lifecycle

from . import ranges

AREAS = ("job", "node", "worker", "world", "lease", "work")
"""The event categories that must be read from the event log to track leased work items."""
_CRASHES = frozenset({-4, -6, -7, -8, -11})
"""Exit codes of processes that crashed with SIGILL, SIGABRT, SIGBUS, SIGFPE or SIGSEGV."""
READ = (*AREAS, "results")
"""The event categories that must be read from the event log to collect the results of leased work
items.
"""


class Holder(NamedTuple):
    """A worker process, identified by its ID and its initial incarnation."""

    worker: str
    incarnation: int


@dataclasses.dataclass(frozen=True, slots=True)
class Assignment:
    """Shards that were assigned to a worker, which has not yet completed or returned them."""

    holder: Holder
    token: int
    shards: Spans
    # Whether the holder is frozen or unreachable, so that the shards may be granted to others.
    lapsed: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class WorkQueue:
    """A named queue of work items (shards) that are distributed among workers.

    Shards are assigned in this order: returned shards (`again`), new shards (`todo`), shards of
    unresponsive workers, and failed shards that are retried (`later`).
    """

    # The event with which the run's first worker opened the lease.
    opened: WorkerLeasing
    # Shards that were returned, or released when their worker died.
    again: Spans = ()
    # Shards that have never been granted.
    todo: Spans = ()
    # Shards that failed and will be retried.
    later: Spans = ()
    held: tuple[Assignment, ...] = ()
    done: Spans = ()
    # Shards that failed too often and are not retried.
    failed_shards: Spans = ()
    # Pending request sizes, in request order.
    requests: Mapping[Holder, int] = dataclasses.field(default_factory=dict)
    # Workers that prefetch, and thus accept returned shards at any time.
    ahead: frozenset[Holder] = frozenset()
    # Workers whose lease arguments differ.
    refused: Mapping[Holder, str] = dataclasses.field(default_factory=dict)
    # Errors of each unfinished shard.
    failures: Mapping[int, tuple[str, ...]] = dataclasses.field(default_factory=dict)
    # Number of acknowledgments that were ignored as late or duplicate.
    late: int = 0
    # Whether a shard has been completed in this run.
    moved: bool = False

    @property
    def total(self) -> int:
        """The total number of work items (shards) to process, over all epochs."""
        return self.opened.shards * self.opened.epochs

    @property
    def free(self) -> tuple[Spans, ...]:
        """The shards that can be assigned now, as sets of ranges in order of priority."""
        return (
            self.again,
            self.todo,
            *(held.shards for held in self.held if held.lapsed),
            self.later,
        )

    @property
    def over(self) -> bool:
        """Whether every work item (shard) has been completed or has failed permanently."""
        return ranges.size(self.done) + ranges.size(self.failed_shards) == self.total


def _new_lease(opened: WorkerLeasing) -> WorkQueue:
    """Create a queue of work items (shards) in which none has been assigned to a worker yet."""
    return WorkQueue(opened, todo=ranges.union(((0, opened.shards * opened.epochs),)))


def difference(opened: WorkerLeasing, other: WorkerLeasing) -> str | None:
    """Describe how a worker's items differ from those of the open lease, if they do."""
    for name, unit in (
        ("items", "items"),
        ("size", "items per shard"),
        ("epochs", "epochs"),
        ("shards", "shards"),
    ):
        if getattr(opened, name) != getattr(other, name):
            return (
                f"the lease has {getattr(opened, name)} {unit}, but this worker has "
                f"{getattr(other, name)}"
            )
    if opened.source and other.source and opened.source != other.source:
        return "this worker has different items or a different item order"
    return None


def _apply_grant(lease: WorkQueue, grant: Grant, token: int) -> WorkQueue:
    """Assign shards to a worker, unless they are already taken or the worker has left."""
    holder = Holder(grant.worker, grant.incarnation)
    if holder not in lease.requests and holder not in lease.ahead:
        return lease
    lease = dataclasses.replace(lease, requests=_without(lease.requests, holder))
    taken = ranges.intersection(grant.shards, ranges.union(*lease.free))
    if not taken:
        return lease

    others = []
    for held in lease.held:
        remaining = ranges.subtract(held.shards, taken) if held.lapsed else held.shards
        if remaining:
            others.append(dataclasses.replace(held, shards=remaining))
    return dataclasses.replace(
        lease,
        again=ranges.subtract(lease.again, taken),
        todo=ranges.subtract(lease.todo, taken),
        later=ranges.subtract(lease.later, taken),
        held=(*others, Assignment(holder, token, taken)),
    )


def _apply_report(lease: WorkQueue, event: ShardsReported) -> WorkQueue:
    """Record the shards that a worker has completed, returned or failed, and its next request.

    Items that are no longer assigned to the worker under the reported fencing token are ignored.
    """
    holder = Holder(event.worker, event.incarnation)
    # The report shows that the worker is alive.
    lease = _mark_lapsed(lease, lambda other: other == holder, lapsed=False)
    for part in event.done:
        lease, accepted = _release(lease, holder, part.token, part.shards)
        failures = _failures_except(lease, accepted)
        late = lease.late + ranges.size(part.shards) - ranges.size(accepted)
        done = ranges.union(lease.done, accepted)
        moved = lease.moved or bool(accepted)
        lease = dataclasses.replace(lease, done=done, failures=failures, late=late, moved=moved)
    for part in event.returned:
        lease, accepted = _release(lease, holder, part.token, part.shards)
        lease = _return_to_queue(lease, accepted)
    for failed in event.failed:
        lease, accepted = _release(
            lease, holder, failed.token, ((failed.number, failed.number + 1),)
        )
        if accepted:
            lease = _count_failure(_return_to_queue(lease, accepted), failed.number, failed.reason)
    if event.returned:
        lease = dataclasses.replace(lease, ahead=lease.ahead - {holder})
    if not event.want:  # Any earlier request remains pending.
        return lease
    ahead = lease.ahead | {holder} if event.want > 1 else lease.ahead - {holder}
    return dataclasses.replace(
        lease, requests={**_without(lease.requests, holder), holder: event.want}, ahead=ahead
    )


def _failures_except(lease: WorkQueue, shards: Spans) -> dict[int, tuple[str, ...]]:
    return {
        number: reasons
        for number, reasons in lease.failures.items()
        if not ranges.contains(shards, number)
    }


def _release(
    lease: WorkQueue, holder: Holder, token: int, shards: Spans
) -> tuple[WorkQueue, Spans]:
    """Remove shards from a worker's assignment, and return the lease and the removed shards.

    Only items that were assigned to the worker with the fencing token `token` are removed.
    """
    for i, held in enumerate(lease.held):
        if (held.holder, held.token) == (holder, token):
            left = ranges.subtract(held.shards, shards)
            accepted = ranges.intersection(held.shards, shards)
            rest = (dataclasses.replace(held, shards=left),) if left else ()
            assignments = (*lease.held[:i], *rest, *lease.held[i + 1 :])
            return dataclasses.replace(lease, held=assignments), accepted
    return lease, ()


def _return_to_queue(lease: WorkQueue, shards: Spans) -> WorkQueue:
    """Return shards to the front of the queue, so that they are assigned next."""
    return _defer_failed(dataclasses.replace(lease, again=ranges.union(lease.again, shards)))


def _count_failure(lease: WorkQueue, number: int, reason: str) -> WorkQueue:
    """Record a failed attempt to process a work item (shard).

    A worker that is processing it keeps it.
    """
    if ranges.contains(lease.done, number):
        return lease
    reasons = (*lease.failures.get(number, ()), reason)
    return _defer_failed(dataclasses.replace(lease, failures={**lease.failures, number: reasons}))


def _defer_failed(lease: WorkQueue) -> WorkQueue:
    """Move failed shards to the end of the queue, or out of it if they have failed too often."""
    failed = ranges.intersection(
        ranges.from_numbers(lease.failures), ranges.union(lease.again, lease.todo, lease.later)
    )
    if not failed:
        return lease
    tries = lease.opened.tries
    exhausted = ranges.intersection(
        failed,
        ranges.from_numbers(
            number for number, reasons in lease.failures.items() if len(reasons) >= tries
        ),
    )
    return dataclasses.replace(
        lease,
        again=ranges.subtract(lease.again, failed),
        todo=ranges.subtract(lease.todo, failed),
        later=ranges.subtract(ranges.union(lease.later, failed), exhausted),
        failed_shards=ranges.union(lease.failed_shards, exhausted),
    )


def _release_holders(
    lease: WorkQueue, gone: Callable[[Holder], bool]
) -> tuple[WorkQueue, dict[Holder, int]]:
    """Requeue the work items of all workers that match `gone`.

    Returns the updated lease, and the item that each of these workers was processing.
    """
    in_progress: dict[Holder, int] = {}
    freed: Spans = ()
    for held in lease.held:
        if gone(held.holder):
            # Workers process shards in grant order.
            in_progress.setdefault(held.holder, held.shards[0][0])
            freed = ranges.union(freed, held.shards)
    lease = dataclasses.replace(
        lease,
        held=tuple(held for held in lease.held if not gone(held.holder)),
        requests={holder: want for holder, want in lease.requests.items() if not gone(holder)},
        ahead=frozenset(holder for holder in lease.ahead if not gone(holder)),
        refused={holder: reason for holder, reason in lease.refused.items() if not gone(holder)},
    )
    return _return_to_queue(lease, freed), in_progress


def _mark_lapsed(lease: WorkQueue, matches: Callable[[Holder], bool], *, lapsed: bool) -> WorkQueue:
    """Make the shards of unresponsive workers available, or revert this when they reconnect.

    An unresponsive worker's pending request is dropped. The worker repeats the request after
    reconnecting.
    """
    held = list(lease.held)
    for index, assignment in enumerate(held):
        if matches(assignment.holder):
            held[index] = dataclasses.replace(assignment, lapsed=lapsed)
    lease = dataclasses.replace(lease, held=tuple(held))
    if not lapsed:
        return lease

    requests = {holder: want for holder, want in lease.requests.items() if not matches(holder)}
    ahead = frozenset(holder for holder in lease.ahead if not matches(holder))
    return dataclasses.replace(lease, requests=requests, ahead=ahead)


def _requeue(lease: WorkQueue, numbers: tuple[int, ...]) -> WorkQueue:
    """Requeue the given permanently failed shards, or all of them if `numbers` is empty."""
    wanted = lease.failed_shards
    if numbers:
        wanted = ranges.intersection(wanted, ranges.from_numbers(numbers))
    failures = _failures_except(lease, wanted)
    lease = dataclasses.replace(
        lease, failed_shards=ranges.subtract(lease.failed_shards, wanted), failures=failures
    )
    return _return_to_queue(lease, wanted)


def failed_shards(lease: WorkQueue, limit: int | None = None) -> tuple[FailedShard, ...]:
    """Return the shards that failed too often to be retried, each with its last error."""
    if limit is None:
        listed = lease.failed_shards
    else:
        listed = ranges.take_lowest(lease.failed_shards, limit)
    return tuple(
        FailedShard(number=number, reason=lease.failures[number][-1])
        for number in ranges.numbers(listed)
    )


def _without(requests: Mapping[Holder, int], holder: Holder) -> Mapping[Holder, int]:
    return {other: want for other, want in requests.items() if other != holder}


@dataclasses.dataclass(frozen=True, slots=True)
class Leases:
    """All leases of a job's latest run, including those carried over from earlier runs."""

    run: str = ""
    # The run's outcome; empty until the run ends.
    outcome: str = ""
    leases: Mapping[str, WorkQueue] = dataclasses.field(default_factory=dict)
    # Fencing token of the job's latest grant.
    token: int = 0
    # The node of each worker that uses leases.
    nodes: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # Highest dead incarnation of each worker.
    gone: Mapping[str, int] = dataclasses.field(default_factory=dict)
    # The lease and shard that each worker was processing when it stopped, kept until the cause is
    # known.
    in_progress: Mapping[str, tuple[str, int]] = dataclasses.field(default_factory=dict)

    @property
    def current_leases(self) -> dict[str, WorkQueue]:
        """The work queues (leases) that workers have opened in the latest run, by name."""
        return {name: lease for name, lease in self.leases.items() if lease.opened.run == self.run}


def apply_event(state: Leases, event: Event) -> Leases:  # noqa: C901, PLR0911, PLR0912 - one case per event type
    """Return a job's leases after one event, or the same object if the event has no effect."""
    match event:
        case JobSubmitted() if lifecycle.is_run_start(event, state.run, over=bool(state.outcome)):
            return _reset_for_new_run(state, event)
        case JobFinished() if lifecycle.is_run_end(event, state.run, over=bool(state.outcome)):
            return dataclasses.replace(state, outcome=event.outcome)
        # After the loss of the event log, no run is known, so the event's run is adopted.
        case WorkerLeasing() if event.run == state.run or not state.run:
            if event.over:
                return state
            return _on_opened(dataclasses.replace(state, run=event.run), event)
        case LeaseGranted():  # A grant from an earlier run also consumes its token.
            return _on_granted(state, event)
    if not state.leases:
        return state
    match event:
        case ShardsReported() if event.run == state.run and event.lease in state.leases:
            return _on_reported(state, event)
        case ShardsRequeued() if event.lease in state.leases:
            return _with_lease(
                state, event.lease, _requeue(state.leases[event.lease], event.shards)
            )
        case WorkerFailed():
            state = _requeue_worker_shards(state, event.worker, event.incarnation)
            return _record_item_failure(state, event.worker, event.error)
        case WorkerDying():
            return _release_dead_worker(state, event.worker, event.incarnation)
        case WorkerExited():
            state = _release_dead_worker(state, event.worker, event.incarnation)
            return _record_item_failure(state, event.worker, _describe_worker_failure(event))
        case WorkerStarted():
            # A new incarnation proves that all earlier ones have exited.
            return _release_dead_worker(state, event.worker, event.incarnation - 1)
        case WorkerStuck() if event.state.startswith(("T", "R")):  # Stopped, or running again.
            is_stopped = event.state.startswith("T")
            return _mark_lapsed_in_all_leases(
                state, lambda holder: holder.worker == event.worker, lapsed=is_stopped
            )
        case AgentLeft() | AgentJoined(again=False):
            return _mark_lapsed_in_all_leases(
                state, lambda holder: state.nodes.get(holder.worker) == event.node, lapsed=True
            )
        case WorldChanged(mode="ring") if event.removed:
            return _mark_lapsed_in_all_leases(
                state, lambda holder: holder.worker in event.removed, lapsed=True
            )
    return state


def _with_lease(state: Leases, name: str, lease: WorkQueue) -> Leases:
    return dataclasses.replace(state, leases={**state.leases, name: lease})


def _reset_for_new_run(state: Leases, event: JobSubmitted) -> Leases:
    """Reset the work queues for a new run.

    A resumed run keeps the completed items and retries the failed ones.
    """
    has_work_to_resume = state.outcome != "completed" or event.resume
    if event.fresh or not has_work_to_resume:
        return Leases(event.run, token=state.token)

    kept = {}
    for name, lease in state.leases.items():
        free, _ = _release_holders(lease, lambda _holder: True)
        # If some shards succeeded, the script itself works.
        moved = bool(lease.done and lease.failures)
        kept[name] = dataclasses.replace(_requeue(free, ()), failures={}, moved=moved)
    return Leases(event.run, leases=kept, token=state.token)


def _on_opened(state: Leases, event: WorkerLeasing) -> Leases:
    """Register a worker with a lease, which the first worker creates.

    If the worker's items differ from those of an earlier run, the lease starts from scratch. If
    they differ from those of the current run, the worker is refused.
    """
    lease = state.leases.get(event.lease)
    holder = Holder(event.worker, event.incarnation)
    state = dataclasses.replace(
        state,
        nodes={**state.nodes, event.worker: event.node},
        in_progress=_clear_in_progress(state, event),
    )
    if lease is None:
        return _with_lease(state, event.lease, _new_lease(event))

    mismatch = difference(lease.opened, event)
    if lease.opened.run != event.run:
        lease = _new_lease(event) if mismatch else dataclasses.replace(lease, opened=event)
    elif mismatch:
        lease = dataclasses.replace(lease, refused={**lease.refused, holder: mismatch})
    return _with_lease(state, event.lease, lease)


def _on_granted(state: Leases, event: LeaseGranted) -> Leases:
    """Apply the grants to live workers of the current run, and advance the fencing token."""
    leases = dict(state.leases)
    grants = event.grants if event.run == state.run else ()
    for grant in grants:
        if grant.lease in leases and grant.incarnation > state.gone.get(grant.worker, 0):
            leases[grant.lease] = _apply_grant(leases[grant.lease], grant, event.token)
    return dataclasses.replace(state, leases=leases, token=max(state.token, event.token))


def _on_reported(state: Leases, event: ShardsReported) -> Leases:
    """Apply a worker's report, and release its shards if it has left the loop.

    Its current shard is remembered, because a later event may show that the worker has failed on
    it.
    """
    if event.incarnation <= state.gone.get(event.worker, 0):
        return state  # The worker is dead, and its shards have been released.
    holder = Holder(event.worker, event.incarnation)
    state = dataclasses.replace(state, in_progress=_clear_in_progress(state, event))
    lease = _apply_report(state.leases[event.lease], event)
    if event.left:
        lease, in_progress = _release_holders(lease, lambda other: other == holder)
        if holder in in_progress:
            state = dataclasses.replace(
                state,
                in_progress={**state.in_progress, event.worker: (event.lease, in_progress[holder])},
            )
    return _with_lease(state, event.lease, lease)


def _clear_in_progress(
    state: Leases, event: WorkerLeasing | ShardsReported
) -> Mapping[str, tuple[str, int]]:
    """Forget the shard that a worker was processing when it stopped, because it runs again."""
    return {
        worker: in_progress
        for worker, in_progress in state.in_progress.items()
        if worker != event.worker
    }


def _release_dead_worker(state: Leases, worker: str, incarnation: int) -> Leases:
    """Requeue a dead worker's work items, and ignore any further reports from that process."""
    if worker not in state.nodes or incarnation <= state.gone.get(worker, 0):
        return state
    return dataclasses.replace(
        _requeue_worker_shards(state, worker, incarnation), gone={**state.gone, worker: incarnation}
    )


def _requeue_worker_shards(state: Leases, worker: str, incarnation: int) -> Leases:
    """Release a worker's shards in all leases, and remember the one that it was processing."""
    leases = {}
    in_progress = dict(state.in_progress)
    for name, lease in state.leases.items():
        leases[name], unfinished = _release_holders(
            lease, lambda holder: holder.worker == worker and holder.incarnation <= incarnation
        )
        if unfinished:
            in_progress[worker] = name, next(iter(unfinished.values()))
    return dataclasses.replace(state, leases=leases, in_progress=in_progress)


def _record_item_failure(state: Leases, worker: str, reason: str | None) -> Leases:
    """Count a failed attempt of the shard that a worker was processing, if there is a reason."""
    if worker not in state.in_progress:
        return state
    name, shard = state.in_progress[worker]
    state = dataclasses.replace(
        state, in_progress={key: value for key, value in state.in_progress.items() if key != worker}
    )
    if not reason:
        return state
    return _with_lease(state, name, _count_failure(state.leases[name], shard, reason))


def _describe_worker_failure(event: WorkerExited) -> str | None:
    """Describe why a worker process failed; None if it succeeded or the cause was external."""
    if event.expected or event.code in EXTERNAL_EXIT_CODES:
        return None
    if event.out_of_memory:
        return "out of memory"
    if event.code in _CRASHES:
        return event.signal or f"signal {-event.code}"
    return f"exit code {event.code}" if event.code > 0 else None


def _mark_lapsed_in_all_leases(
    state: Leases, matches: Callable[[Holder], bool], *, lapsed: bool
) -> Leases:
    leases = {
        name: _mark_lapsed(lease, matches, lapsed=lapsed) for name, lease in state.leases.items()
    }
    return dataclasses.replace(state, leases=leases)


def results_of(log: Iterable[Logged], lease: str) -> tuple[dict[int, bytes], int]:
    """Read the results of a lease's completed work items (shards) from the event log.

    A worker first publishes a result and then reports the shard as completed. The result is ignored
    if the shard had been reassigned to a different worker by then.

    Returns:
        The results by shard number, and the number of shards that were completed or failed
        permanently.

    Raises:
        StateError: If results are missing from the event log.
    """
    state = Leases()
    published = dict[Holder, list[ShardResult]]()
    results = dict[int, bytes]()
    for logged in log:
        event = logged.event
        if isinstance(event, ResultsPublished):
            if event.lease == lease:
                holder = Holder(event.worker, event.incarnation)
                published.setdefault(holder, []).extend(event.results)
            continue
        before = state.leases[lease].done if lease in state.leases else ()
        state = apply_event(state, event)
        after = state.leases[lease].done if lease in state.leases else ()
        if isinstance(event, ShardsReported) and event.lease == lease:
            received = published.pop(Holder(event.worker, event.incarnation), [])
            accepted = ranges.subtract(after, before)
            if accepted and len(received) != event.results:
                raise StateError(
                    f"cannot collect the results of reknit.lease({lease!r}): {event.worker} "
                    f"published {event.results} results, but some are missing from the event log"
                )
            results |= {
                result.number: result.value
                for result in received
                if ranges.contains(accepted, result.number)
            }
        elif isinstance(event, JobSubmitted | WorkerLeasing) and ranges.subtract(before, after):
            # The lease was reset.
            results = {
                number: value for number, value in results.items() if ranges.contains(after, number)
            }

    final = state.leases.get(lease)
    if final is None:
        return results, 0
    return results, ranges.size(final.done) + ranges.size(final.failed_shards)
