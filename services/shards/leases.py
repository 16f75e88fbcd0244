"""Grants leased shards to the workers that have requested them, in turn and in fair shares.

One answer to all that wait goes on the log at a time: while it is under way others ask, and the next answers them all.
So the log is written once for many shards, however many workers there are.
"""

from __future__ import annotations

from collections.abc import Iterator

from reknit.events import Grant, JobFinished, LeaseGranted, Spans
from reknit.leases import ranges
from reknit.leases.state import Lease, Leases, why_set_aside
from reknit.service_runner.reducer_types import Publication

HOPELESS = 4
"""Failures after which the run fails if no shard was ever done, or is in hand: it is the script, not the shards."""
_NAMED = 5  # shards that were set aside and are named to each worker


def share_out(known: Leases, job: str, last: int) -> list[Publication]:
    """Return what should be on the log and is not: an answer to workers that wait, or the end of a hopeless run.

    `last`: sequence of the newest answer, 0 if there is none.
    """
    if known.outcome not in ("", "completed"):  # after the last step scripts go on, perhaps with shards
        return []
    here = known.here
    for name, lease in here.items():
        failures = [why for reasons in lease.failures.values() for why in reasons]
        if len(failures) >= HOPELESS and not (lease.moved or lease.held or known.outcome):
            reason = f"no shard of lease {name!r} was done, and {len(failures)} times one failed: {failures[-1]}"
            return [
                Publication(JobFinished(run=known.run, outcome="failed", reason=reason), id=f"finished/{known.run}")
            ]
    grants = tuple(grant for name, lease in here.items() for grant in _answers(name, lease))
    if not grants:
        return []
    event = LeaseGranted(run=known.run, token=known.token + 1, grants=grants)
    return [Publication(event, id=f"lease/{job}/{event.token}", expect_last=last)]


def _answers(name: str, lease: Lease) -> Iterator[Grant]:
    free, holding = lease.free, {held.holder for held in lease.held}
    workers = len(holding | lease.asked.keys())
    # whoever has nothing waits; the others only see to it that they need not
    for holder in sorted(lease.asked, key=lambda holder: holder in holding):
        worker, incarnation = holder
        if holder in lease.refused:
            yield Grant(lease=name, worker=worker, incarnation=incarnation, refused=lease.refused[holder])
        elif lease.over:
            failed, count = why_set_aside(lease, _NAMED), ranges.size(lease.set_aside)
            yield Grant(lease=name, worker=worker, incarnation=incarnation, failed=failed, set_aside=count)
        elif rest := sum(map(ranges.size, free)):
            # ever smaller pieces towards the end, so that nobody sits on many while others have none
            taken = _first(free, min(lease.asked[holder], -(-rest // (2 * workers))))
            free = tuple(ranges.minus(part, taken) for part in free)
            yield Grant(lease=name, worker=worker, incarnation=incarnation, shards=taken)
    # what somebody has left waits for nobody's question, if there are workers that have a store of short ones
    takers, left = sorted(lease.ahead - lease.asked.keys()), free[0]
    for number, (worker, incarnation) in enumerate(takers if left else ()):
        taken = ranges.take(left, -(-ranges.size(left) // (len(takers) - number)))
        left = ranges.minus(left, taken)
        if taken:
            yield Grant(lease=name, worker=worker, incarnation=incarnation, shards=taken)


def _first(parts: tuple[Spans, ...], count: int) -> Spans:
    """Return the first so many shards of several sets, those of the first set first."""
    taken: Spans = ()
    for part in parts:
        taken = ranges.union(taken, ranges.take(part, count - ranges.size(taken)))
    return taken
