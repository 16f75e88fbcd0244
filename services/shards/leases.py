"""Distributes work items (shards) fairly among the requesting workers, in request order.

Only one `lease.granted` event is pending at a time, and the next event covers all requests received
in the meantime. The number of writes to the event log therefore does not grow with the number of
workers.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

from reknit.bus.service_runner.reducer_types import Publication
from reknit.events import Grant, LeaseGranted, RunEndRequested, Spans
from reknit.job.leases import ranges
from reknit.job.leases.lease import LeaseState, list_failed_shards
from reknit.job.leases.state import Leases

# Number of failed work items after which the run fails, if no item has succeeded or is still in
# progress.
MAX_INITIAL_FAILURES = 4
# Maximum number of failed shards that a grant lists by name.
_MAX_NAMES = 5
# A grant is limited to a worker's fair share of the free shards, divided by this number. With 4
# workers, that is 10 of 80 shards, but only 1 of the last 8.
_GRANTS_PER_SHARE = 2


def grant_leases(leases: Leases, job: str, granted_seq: int) -> list[Publication]:
    """Return the event that assigns shards to waiting workers, or ends the run if all shards fail.

    The result is empty if there is nothing to publish. `granted_seq` is the stream sequence of the
    latest assignment, for compare-and-set.
    """
    # A script may still process shards after its last training step.
    if leases.outcome and leases.outcome != "completed":
        return []

    grants: list[Grant] = []
    for name, lease in leases.current_leases.items():
        reason = _reason_to_fail(name, lease)
        if reason is not None and not leases.outcome:
            request = RunEndRequested(run=leases.run, outcome="failed", reason=reason)
            return [Publication(request, id=f"finished/{leases.run}")]
        grants.extend(_grants(name, lease))
    if not grants:
        return []

    event = LeaseGranted(run=leases.run, token=leases.latest_token + 1, grants=tuple(grants))
    return [Publication(event, id=f"lease/{job}/{event.token}", expect_last=granted_seq)]


def _reason_to_fail(name: str, lease: LeaseState) -> str | None:
    """Return why the run must fail if shards only fail, or ``None`` if any may still succeed."""
    if lease.has_succeeded or lease.assignments:
        return None
    failures = list(itertools.chain.from_iterable(lease.failures.values()))
    if len(failures) < MAX_INITIAL_FAILURES:
        return None
    return (
        f"lease {name!r} had {len(failures)} failures and no completed shard; last error: "
        f"{failures[-1]}"
    )


def _grants(name: str, lease: LeaseState) -> Iterator[Grant]:
    """Reply to each request with a refusal, the end of the queue, or some of the free shards.

    If no shard is free but the queue has not ended, the request remains pending.
    """
    free = lease.grantable_shards
    returned = lease.returned_shards
    holding = {assignment.holder for assignment in lease.assignments}
    workers = len(holding | lease.requests.keys())

    # Serve idle workers first. Workers that hold shards are only prefetching.
    for holder in sorted(lease.requests, key=lambda holder: holder in holding):
        worker, incarnation = holder
        if holder in lease.refusal_reasons:
            yield Grant(
                lease=name,
                worker=worker,
                incarnation=incarnation,
                refused=lease.refusal_reasons[holder],
            )
        elif lease.is_finished:
            failed = list_failed_shards(lease, _MAX_NAMES)
            count = ranges.size(lease.failed_shards)
            yield Grant(
                lease=name,
                worker=worker,
                incarnation=incarnation,
                failed=failed,
                failed_count=count,
            )
        elif remaining := sum(map(ranges.size, free)):
            # Grants shrink toward the end, so that no worker holds many shards while others are
            # idle.
            limit = math.ceil(remaining / (_GRANTS_PER_SHARE * workers))
            taken = _first_shards(free, min(lease.requests[holder], limit))
            free = tuple(ranges.subtract(part, taken) for part in free)
            returned = ranges.subtract(returned, taken)
            yield Grant(lease=name, worker=worker, incarnation=incarnation, shards=taken)

    yield from _grant_returned(name, lease, returned)


def _grant_returned(name: str, lease: LeaseState, returned: Spans) -> Iterator[Grant]:
    """Divide returned shards among the prefetching workers, without waiting for their requests."""
    recipients = sorted(lease.prefetching_workers - lease.requests.keys())
    for index, (worker, incarnation) in enumerate(recipients):
        if not returned:
            return
        share = math.ceil(ranges.size(returned) / (len(recipients) - index))
        taken = ranges.take_lowest(returned, share)
        returned = ranges.subtract(returned, taken)
        yield Grant(lease=name, worker=worker, incarnation=incarnation, shards=taken)


def _first_shards(parts: tuple[Spans, ...], count: int) -> Spans:
    """Return the first `count` shards of several sets, using up each set before the next."""
    taken: Spans = ()
    for part in parts:
        taken = ranges.union(taken, ranges.take_lowest(part, count - ranges.size(taken)))
    return taken
