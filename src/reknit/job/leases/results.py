"""Collects the results that workers have published for the shards of a `reknit.lease` loop."""

from __future__ import annotations

from collections.abc import Iterable

from reknit._utils.errors import StateError
from reknit.events import (
    JobSubmitted,
    LeaseLoopChanged,
    Logged,
    ResultsPublished,
    ShardResult,
    ShardsReported,
    Spans,
)

from . import ranges
from .lease import Holder
from .state import LEASE_AREAS, Leases, apply_event

RESULT_AREAS = (*LEASE_AREAS, "results")
"""The event categories that `results_of` needs."""


def results_of(log: Iterable[Logged], lease: str) -> tuple[dict[int, bytes], int]:
    """Read the results of a lease's completed shards from the event log.

    A worker first publishes a result and then reports the shard as completed. The result is ignored
    if the shard had been reassigned to a different worker by then.

    Returns:
        The results by shard number, and the number of shards that were completed or failed
        permanently.

    Raises:
        StateError: If results are missing from the event log.
    """
    state = Leases()
    # The results that await their worker's report. A dead worker's entry is never used, because
    # even a later run does not repeat an incarnation number.
    published = dict[Holder, list[ShardResult]]()
    results = dict[int, bytes]()
    for logged in log:
        event = logged.event
        if isinstance(event, ResultsPublished):
            if event.lease == lease:
                holder = Holder(event.worker, event.incarnation)
                published.setdefault(holder, []).extend(event.results)
            continue
        before = _completed_shards(state, lease)
        state = apply_event(state, event)
        after = _completed_shards(state, lease)
        if isinstance(event, ShardsReported) and event.lease == lease:
            received = published.pop(Holder(event.worker, event.incarnation), [])
            accepted = ranges.subtract(after, before)
            reported_count = event.results
            if accepted and len(received) != reported_count:
                raise StateError(
                    f"cannot collect the results of reknit.lease({lease!r}): {event.worker} "
                    f"published {reported_count} results, but some are missing from the event log"
                )
            results |= {
                result.number: result.value
                for result in received
                if ranges.contains(accepted, result.number)
            }
        elif isinstance(event, JobSubmitted | LeaseLoopChanged) and ranges.subtract(before, after):
            # The lease was reset.
            results = {
                number: value for number, value in results.items() if ranges.contains(after, number)
            }

    final = state.leases.get(lease)
    if final is None:
        return results, 0
    return results, ranges.size(final.completed_shards) + ranges.size(final.failed_shards)


def _completed_shards(state: Leases, name: str) -> Spans:
    return state.leases[name].completed_shards if name in state.leases else ()
