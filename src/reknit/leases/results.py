"""What the script made of the shards of a lease: each shard's result once, however often it was computed. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.events import JobSubmitted, Logged, ResultsGiven, ShardResult, ShardsReported, WorkerLeasing
from reknit.runtime.errors import StateError

from . import ranges
from .job_leases import AREAS, Leases, see
from .lease_state import Holder

READ = (*AREAS, "results")
"""Areas of the log that this needs."""


def results_of(log: Iterable[Logged], lease: str) -> tuple[dict[int, bytes], int]:
    """Return number of a shard -> its result, of all that are done and have one; and how many are done or set aside.

    A result counts by the report that follows it: that is believed of whoever held the shard, and of nobody else.

    Raises:
        StateError: results are missing on the log.
    """
    known, given, found = Leases(), dict[Holder, list[ShardResult]](), dict[int, bytes]()
    for logged in log:
        event = logged.event
        if isinstance(event, ResultsGiven):
            if event.lease == lease:
                given.setdefault((event.worker, event.incarnation), []).extend(event.results)
            continue
        before = known.leases[lease].done if lease in known.leases else ()
        known = see(known, event)
        after = known.leases[lease].done if lease in known.leases else ()
        if isinstance(event, ShardsReported) and event.lease == lease:
            brought, believed = given.pop((event.worker, event.incarnation), []), ranges.minus(after, before)
            if believed and len(brought) != event.results:
                raise StateError(f"the log lacks results of lease {lease!r}: {event.worker} gave {event.results}")
            found |= {result.number: result.value for result in brought if ranges.holds(believed, result.number)}
        elif isinstance(event, JobSubmitted | WorkerLeasing) and ranges.minus(before, after):
            found = {number: value for number, value in found.items() if ranges.holds(after, number)}  # it begins anew
    one = known.leases.get(lease)
    return found, ranges.size(one.done) + ranges.size(one.set_aside) if one is not None else 0
