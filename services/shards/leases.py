"""Distributes work items (shards) fairly among the requesting workers, in request order.

Only one `lease.granted` event is pending at a time, and the next event covers all requests received
in the meantime. The number of writes to the event log therefore does not grow with the number of
workers.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

from reknit.bus.reducer_types import Publication
from reknit.events import FailedShard, Grant, LeaseGranted, RunEndRequested, Spans
from reknit.job.leases import ranges
from reknit.job.leases.state import Leases, LeaseState

# The run fails after this many failed work items, if none has succeeded or is still in progress.
MAX_INITIAL_FAILURES = 4
_MAX_NAMES = 5  # The most failed shards that a grant lists.
# A grant is limited to a worker's fair share of the free shards, divided by this number. Grants
# thus shrink toward the end, so that no worker holds many shards while others are idle.
_GRANTS_PER_SHARE = 2


def grant_leases(leases: Leases, job: str, granted_seq: int) -> list[Publication]:
    """Return any event that assigns shards to waiting workers, or ends a run whose shards fail."""
    # A script may still process shards after its last training step.
    if leases.outcome and leases.outcome != "completed":
        return []
    grants: list[Grant] = []
    for name, lease in leases.current_leases.items():
        if not (leases.outcome or lease.has_succeeded or lease.assignments):
            failures = list(itertools.chain(*lease.failures.values()))
            if len(failures) >= MAX_INITIAL_FAILURES:
                reason = (
                    f"lease {name!r} had {len(failures)} failures and no completed shard; last "
                    f"error: {failures[-1]}"
                )
                request = RunEndRequested(leases.run, "failed", reason)
                return [Publication(request, f"finished/{leases.run}")]
        grants += _grants(name, lease)
    if not grants:
        return []
    event = LeaseGranted(leases.run, leases.latest_token + 1, tuple(grants))
    return [Publication(event, f"lease/{job}/{event.token}", expect_last=granted_seq)]


def _grants(name: str, lease: LeaseState) -> Iterator[Grant]:
    """Reply to each request with a refusal, the end of the queue, or free shards if any exist."""
    free, returned = lease.grantable_shards, lease.returned_shards
    holding = {assignment.holder for assignment in lease.assignments}
    workers = len(holding.union(lease.requests))
    # Serve idle workers first. Workers that hold shards are only prefetching.
    for holder in sorted(lease.requests, key=lambda holder: holder in holding):
        if refusal := lease.refusals.get(holder):
            yield Grant(
                name, *holder, refused=refusal.reason, has_other_code=refusal.has_other_code
            )
        elif lease.is_finished:
            listed = itertools.islice(ranges.numbers(lease.failed_shards), _MAX_NAMES)
            failed = tuple(FailedShard(number, lease.failures[number][-1]) for number in listed)
            yield Grant(name, *holder, failed=failed, failed_count=ranges.size(lease.failed_shards))
        elif remaining := sum(map(ranges.size, free)):
            limit = math.ceil(remaining / (_GRANTS_PER_SHARE * workers))
            count = min(lease.requests[holder], limit)
            taken: Spans = ()
            for part in free:
                taken = ranges.union(taken, ranges.take_lowest(part, count - ranges.size(taken)))
            free = tuple(ranges.subtract(part, taken) for part in free)
            returned = ranges.subtract(returned, taken)
            yield Grant(name, *holder, taken)

    # Prefetching workers share the returned shards, without having to request them.
    recipients = sorted(lease.prefetching_workers.difference(lease.requests))
    while returned and recipients:
        taken = ranges.take_lowest(returned, math.ceil(ranges.size(returned) / len(recipients)))
        returned = ranges.subtract(returned, taken)
        yield Grant(name, *recipients.pop(0), taken)
