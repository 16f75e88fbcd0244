"""Distributes work items (shards) fairly among the workers that have requested them, in request order.

Only one `lease.granted` event is pending at a time, and the next event covers all requests received
in the meantime. The number of writes to the event log therefore does not grow with the number of
workers.
"""

from __future__ import annotations

from collections.abc import Iterator

from reknit.bus.service_runner.reducer_types import Publication
from reknit.events import Grant, LeaseGranted, RunEndRequested, Spans
from reknit.job.leases import ranges
from reknit.job.leases.state import Lease, Leases, failed_shards

MAX_INITIAL_FAILURES = 4
"""Number of failed work items after which the run fails, if no item has succeeded or is still in
progress.
"""
_NAMED = 5  # Maximum number of failed shards that a grant lists by name.


def grant_leases(known: Leases, job: str, last: int) -> list[Publication]:
    """Return the event that assigns work items (shards) to waiting workers, or that fails the run if all items fail.

    The result is empty if there is nothing to publish. `last` is the event log sequence number of
    the latest assignment, or 0.
    """
    # A script may still process shards after its last training step.
    if known.outcome not in ("", "completed"):
        return []
    current = known.current_leases
    for name, lease in current.items():
        failures = [why for reasons in lease.failures.values() for why in reasons]
        if len(failures) >= MAX_INITIAL_FAILURES and not (
            lease.moved or lease.held or known.outcome
        ):
            reason = (
                f"lease {name!r} had {len(failures)} failures and no completed shard; last error: "
                f"{failures[-1]}"
            )
            return [
                Publication(
                    RunEndRequested(run=known.run, outcome="failed", reason=reason),
                    id=f"finished/{known.run}",
                )
            ]
    grants = tuple(grant for name, lease in current.items() for grant in _grants(name, lease))
    if not grants:
        return []
    event = LeaseGranted(run=known.run, token=known.token + 1, grants=grants)
    return [Publication(event, id=f"lease/{job}/{event.token}", expect_last=last)]


def _grants(name: str, lease: Lease) -> Iterator[Grant]:
    free = lease.free
    holding = {held.holder for held in lease.held}
    workers = len(holding | lease.requests.keys())
    # Serve idle workers first. The others are only prefetching.
    for holder in sorted(lease.requests, key=lambda holder: holder in holding):
        worker, incarnation = holder
        if holder in lease.refused:
            yield Grant(
                lease=name, worker=worker, incarnation=incarnation, refused=lease.refused[holder]
            )
        elif lease.over:
            failed = failed_shards(lease, _NAMED)
            count = ranges.size(lease.failed_shards)
            yield Grant(
                lease=name,
                worker=worker,
                incarnation=incarnation,
                failed=failed,
                failed_count=count,
            )
        elif rest := sum(map(ranges.size, free)):
            # Grants shrink toward the end, so that no worker holds many shards while others are
            # idle.
            taken = _first_shards(free, min(lease.requests[holder], -(-rest // (2 * workers))))
            free = tuple(ranges.subtract(part, taken) for part in free)
            yield Grant(lease=name, worker=worker, incarnation=incarnation, shards=taken)
    # Returned shards go to prefetching workers immediately, without waiting for a request.
    takers = sorted(lease.ahead - lease.requests.keys())
    left = free[0]
    for number, (worker, incarnation) in enumerate(takers if left else ()):
        taken = ranges.take_lowest(left, -(-ranges.size(left) // (len(takers) - number)))
        left = ranges.subtract(left, taken)
        if taken:
            yield Grant(lease=name, worker=worker, incarnation=incarnation, shards=taken)


def _first_shards(parts: tuple[Spans, ...], count: int) -> Spans:
    """Return the first `count` shard numbers from several sets of ranges, using up each set before the next."""
    taken: Spans = ()
    for part in parts:
        taken = ranges.union(taken, ranges.take_lowest(part, count - ranges.size(taken)))
    return taken
