"""The state of one lease, and its transitions. All functions are pure.

A *lease* is the work queue behind one `reknit.lease` loop. It divides the loop's items into
numbered *shards*, and grants them to workers. Each shard is in exactly one of these fields of
`LeaseState`::

    new_shards          It has never been granted.
    assignments         It was granted to a worker.
    completed_shards    The worker has completed it.
    returned_shards     The worker has returned it or has exited.
    shards_to_retry     It has failed, and has tries left.
    failed_shards       It has failed on its last try.

New shards, returned shards and shards to retry can be granted. A failed shard becomes a returned
one if a user requeues it, or if a new run resumes the lease.

Each grant has a *fencing token*, which the worker repeats in its reports. Suppose that worker A
receives shard 3 with token 7, and then freezes. Its assignment becomes *reassignable*, and worker B
receives shard 3 with token 8. If A later reports shard 3 as completed, the report is ignored. If A
reports before the grant to B, A keeps the shard.

Sets of shards are `Spans` of half-open ranges: `((0, 2), (5, 6))` contains the shards 0, 1 and 5.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import NamedTuple

from reknit.events import FailedShard, Grant, LeaseLoopChanged, ShardsReported, Spans

from . import ranges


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
    is_reassignable: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseState:
    """The shards of one lease, grouped by their state, and the workers that request them."""

    # The event with which the run's first worker opened the lease.
    opened: LeaseLoopChanged
    # Shards that were returned, or released when their worker died.
    returned_shards: Spans = ()
    # Shards that have never been granted.
    new_shards: Spans = ()
    # Shards that failed and will be retried.
    shards_to_retry: Spans = ()
    assignments: tuple[Assignment, ...] = ()
    completed_shards: Spans = ()
    # Shards that failed too often and are not retried.
    failed_shards: Spans = ()
    # The number of shards that each waiting worker has requested, in request order.
    requests: Mapping[Holder, int] = dataclasses.field(default_factory=dict)
    # Workers that prefetch, and thus accept returned shards at any time.
    prefetching_workers: frozenset[Holder] = frozenset()
    # For each worker whose lease arguments differ, a description of the difference.
    refusal_reasons: Mapping[Holder, str] = dataclasses.field(default_factory=dict)
    # Errors of each unfinished shard.
    failures: Mapping[int, tuple[str, ...]] = dataclasses.field(default_factory=dict)
    # Number of reported completions that were ignored as late or duplicate.
    ignored_completions: int = 0
    # Whether the script has completed a shard. Until then, repeated failures suggest a broken
    # script and fail the run. A resumed run counts earlier completions only if it retries failures.
    has_succeeded: bool = False

    @property
    def total_shards(self) -> int:
        """The total number of shards to process, over all epochs."""
        return self.opened.shards * self.opened.epochs

    @property
    def grantable_shards(self) -> tuple[Spans, ...]:
        """The shards that can be assigned now, as sets of ranges in order of priority."""
        return (
            self.returned_shards,
            self.new_shards,
            *(assignment.shards for assignment in self.assignments if assignment.is_reassignable),
            self.shards_to_retry,
        )

    @property
    def is_finished(self) -> bool:
        """Whether every shard has been completed or has failed permanently."""
        finished = ranges.size(self.completed_shards) + ranges.size(self.failed_shards)
        return finished == self.total_shards


def new_lease(opened: LeaseLoopChanged) -> LeaseState:
    """Create a lease in which no shard has been assigned to a worker yet."""
    return LeaseState(opened, new_shards=ranges.union(((0, opened.shards * opened.epochs),)))


def describe_mismatch(opened: LeaseLoopChanged, other: LeaseLoopChanged) -> str | None:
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


def apply_grant(lease: LeaseState, grant: Grant, token: int) -> LeaseState:
    """Assign the shards that are still grantable, if the worker is waiting or prefetching."""
    holder = Holder(grant.worker, grant.incarnation)
    if holder not in lease.requests and holder not in lease.prefetching_workers:
        return lease
    lease = dataclasses.replace(lease, requests=_requests_except(lease.requests, holder))
    granted = ranges.intersection(grant.shards, ranges.union(*lease.grantable_shards))
    if not granted:
        return lease

    assignments = []
    for assignment in lease.assignments:
        remaining = assignment.shards
        if assignment.is_reassignable:
            remaining = ranges.subtract(remaining, granted)
        if remaining:
            assignments.append(dataclasses.replace(assignment, shards=remaining))
    return dataclasses.replace(
        lease,
        returned_shards=ranges.subtract(lease.returned_shards, granted),
        new_shards=ranges.subtract(lease.new_shards, granted),
        shards_to_retry=ranges.subtract(lease.shards_to_retry, granted),
        assignments=(*assignments, Assignment(holder, token, granted)),
    )


def apply_report(lease: LeaseState, event: ShardsReported) -> LeaseState:
    """Record the shards that a worker has completed, returned or failed, and its next request.

    Shards that are no longer assigned to the worker under the reported fencing token are ignored.
    """
    holder = Holder(event.worker, event.incarnation)
    # The report shows that the worker is alive.
    lease = set_reassignable(lease, lambda other: other == holder, is_reassignable=False)
    for part in event.done:
        lease, accepted = _release(lease, holder, part.token, part.shards)
        ignored = ranges.size(part.shards) - ranges.size(accepted)
        lease = dataclasses.replace(
            lease,
            completed_shards=ranges.union(lease.completed_shards, accepted),
            failures=_failures_except(lease, accepted),
            ignored_completions=lease.ignored_completions + ignored,
            has_succeeded=lease.has_succeeded or bool(accepted),
        )
    for part in event.returned:
        lease, accepted = _release(lease, holder, part.token, part.shards)
        lease = _return_shards(lease, accepted)
    for failed in event.failed:
        lease, accepted = _release(
            lease, holder, failed.token, ((failed.number, failed.number + 1),)
        )
        if accepted:
            lease = count_failure(_return_shards(lease, accepted), failed.number, failed.reason)
    if event.returned:  # The worker is busy with a slow shard, so it stops prefetching.
        lease = dataclasses.replace(lease, prefetching_workers=lease.prefetching_workers - {holder})
    if not event.want:  # Any earlier request remains pending.
        return lease
    return _add_request(lease, holder, event.want)


def _add_request(lease: LeaseState, holder: Holder, shard_count: int) -> LeaseState:
    """Append a worker's request, which replaces its earlier one."""
    requests = {**_requests_except(lease.requests, holder), holder: shard_count}
    # A worker processes one shard at a time, so any further shard is prefetched.
    is_prefetching = shard_count > 1
    if is_prefetching:
        prefetching_workers = lease.prefetching_workers | {holder}
    else:
        prefetching_workers = lease.prefetching_workers - {holder}
    return dataclasses.replace(lease, requests=requests, prefetching_workers=prefetching_workers)


def _failures_except(lease: LeaseState, shards: Spans) -> dict[int, tuple[str, ...]]:
    return {
        number: reasons
        for number, reasons in lease.failures.items()
        if not ranges.contains(shards, number)
    }


def _release(
    lease: LeaseState, holder: Holder, token: int, shards: Spans
) -> tuple[LeaseState, Spans]:
    """Remove shards from a worker's assignment, and return the lease and the removed shards.

    Only shards that were assigned to the worker with the fencing token `token` are removed.
    """
    for i, assignment in enumerate(lease.assignments):
        if (assignment.holder, assignment.token) == (holder, token):
            remaining = ranges.subtract(assignment.shards, shards)
            accepted = ranges.intersection(assignment.shards, shards)
            rest = (dataclasses.replace(assignment, shards=remaining),) if remaining else ()
            assignments = (*lease.assignments[:i], *rest, *lease.assignments[i + 1 :])
            return dataclasses.replace(lease, assignments=assignments), accepted
    return lease, ()


def _return_shards(lease: LeaseState, shards: Spans) -> LeaseState:
    """Make released shards returned, due for a retry, or failed, depending on their failures."""
    return _retry_or_fail(
        dataclasses.replace(lease, returned_shards=ranges.union(lease.returned_shards, shards))
    )


def count_failure(lease: LeaseState, number: int, reason: str) -> LeaseState:
    """Record a failed attempt to process a shard.

    If the shard has already been granted to another worker, that assignment remains valid.
    """
    if ranges.contains(lease.completed_shards, number):
        return lease
    reasons = (*lease.failures.get(number, ()), reason)
    return _retry_or_fail(dataclasses.replace(lease, failures={**lease.failures, number: reasons}))


def _retry_or_fail(lease: LeaseState) -> LeaseState:
    """Move shards with failures to `shards_to_retry`, or to `failed_shards` if no try is left."""
    with_failures = ranges.intersection(
        ranges.from_numbers(lease.failures),
        ranges.union(lease.returned_shards, lease.new_shards, lease.shards_to_retry),
    )
    if not with_failures:
        return lease
    tries = lease.opened.tries
    exhausted = ranges.intersection(
        with_failures,
        ranges.from_numbers(
            number for number, reasons in lease.failures.items() if len(reasons) >= tries
        ),
    )
    return dataclasses.replace(
        lease,
        returned_shards=ranges.subtract(lease.returned_shards, with_failures),
        new_shards=ranges.subtract(lease.new_shards, with_failures),
        shards_to_retry=ranges.subtract(
            ranges.union(lease.shards_to_retry, with_failures), exhausted
        ),
        failed_shards=ranges.union(lease.failed_shards, exhausted),
    )


def release_holders(
    lease: LeaseState, matches: Callable[[Holder], bool]
) -> tuple[LeaseState, dict[Holder, int]]:
    """Requeue the shards of all workers for which `matches` is true.

    Returns the updated lease, and the shard that each of these workers was processing.
    """
    interrupted_shards: dict[Holder, int] = {}
    freed: Spans = ()
    for assignment in lease.assignments:
        if matches(assignment.holder):
            # Workers process shards in grant order.
            interrupted_shards.setdefault(assignment.holder, assignment.shards[0][0])
            freed = ranges.union(freed, assignment.shards)
    lease = dataclasses.replace(
        lease,
        assignments=tuple(
            assignment for assignment in lease.assignments if not matches(assignment.holder)
        ),
        requests={holder: count for holder, count in lease.requests.items() if not matches(holder)},
        prefetching_workers=frozenset(
            holder for holder in lease.prefetching_workers if not matches(holder)
        ),
        refusal_reasons={
            holder: reason
            for holder, reason in lease.refusal_reasons.items()
            if not matches(holder)
        },
    )
    return _return_shards(lease, freed), interrupted_shards


def set_reassignable(
    lease: LeaseState, matches: Callable[[Holder], bool], *, is_reassignable: bool
) -> LeaseState:
    """Make the shards of unresponsive workers available, or revert this when they reconnect.

    An unresponsive worker's pending request is dropped. The worker repeats the request after
    reconnecting.
    """
    assignments = list(lease.assignments)
    for index, assignment in enumerate(assignments):
        if matches(assignment.holder):
            assignments[index] = dataclasses.replace(assignment, is_reassignable=is_reassignable)
    lease = dataclasses.replace(lease, assignments=tuple(assignments))
    if not is_reassignable:
        return lease

    requests = {holder: count for holder, count in lease.requests.items() if not matches(holder)}
    prefetching_workers = frozenset(
        holder for holder in lease.prefetching_workers if not matches(holder)
    )
    return dataclasses.replace(lease, requests=requests, prefetching_workers=prefetching_workers)


def requeue_failed(lease: LeaseState, numbers: tuple[int, ...] | None = None) -> LeaseState:
    """Requeue the given permanently failed shards, or by default all of them."""
    requeued = lease.failed_shards
    if numbers is not None:
        requeued = ranges.intersection(requeued, ranges.from_numbers(numbers))
    failures = _failures_except(lease, requeued)
    lease = dataclasses.replace(
        lease, failed_shards=ranges.subtract(lease.failed_shards, requeued), failures=failures
    )
    return _return_shards(lease, requeued)


def list_failed_shards(lease: LeaseState, limit: int) -> tuple[FailedShard, ...]:
    """Return up to `limit` shards that failed too often, each with its last error."""
    listed = ranges.take_lowest(lease.failed_shards, limit)
    return tuple(
        FailedShard(number=number, reason=lease.failures[number][-1])
        for number in ranges.numbers(listed)
    )


def _requests_except(requests: Mapping[Holder, int], holder: Holder) -> Mapping[Holder, int]:
    return {other: count for other, count in requests.items() if other != holder}
