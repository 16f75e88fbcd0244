"""Matches the results in the event log with the completions of their shards."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from reknit._utils.errors import StateError
from reknit.events import (
    Event,
    Logged,
    ResultsPublished,
    ShardResult,
    ShardsReported,
    ShardsRestored,
    Spans,
)

from .ranges import contains, size, subtract
from .state import Leases

NO_WORKER = ("", 0)  # The publisher of restored results.


class Completion(NamedTuple):
    """The shards that one event has completed."""

    lease: str
    shards: Spans
    results: list[ShardResult]
    lacks_results: bool


class ResultMatcher:
    """Follows the leases of a job.

    A worker first publishes a result and then reports the shard as completed. The result is ignored
    if the shard has been reassigned by then.
    """

    def __init__(self) -> None:
        self.state = Leases()
        # A dead worker's entry is never used, because even a later run repeats no incarnation.
        self._unreported: dict[tuple[str, str, int], list[ShardResult]] = {}

    def completed(self, name: str) -> Spans:
        """Return the completed shards of a lease."""
        lease = self.state.leases.get(name)
        return lease.completed_shards if lease else ()

    def apply(self, event: Event) -> Completion | None:
        """Apply the next event, and return the shards that it completes, if any."""
        match event:
            case ResultsPublished():
                sender = event.lease, event.worker, event.incarnation
                self._unreported.setdefault(sender, []).extend(event.results)
                return None
            case ShardsReported():
                sender = event.lease, event.worker, event.incarnation
            case ShardsRestored():
                sender = event.opened.lease, *NO_WORKER
            case _:
                self.state.apply(event)
                return None
        name = sender[0]
        before = self.completed(name)
        self.state.apply(event)
        received = self._unreported.pop(sender, [])
        if not (accepted := subtract(self.completed(name), before)):
            return None
        results = [result for result in received if contains(accepted, result.number)]
        return Completion(name, accepted, results, lacks_results=len(received) < event.results)


def results_of(log: Iterable[Logged], name: str) -> tuple[dict[int, bytes], int]:
    """Return a lease's results by shard number, and its number of completed or failed shards."""
    matcher = ResultMatcher()
    results: dict[int, bytes] = {}
    for logged in log:
        completion = matcher.apply(logged.event)
        if not matcher.completed(name):  # The lease may have been reset.
            results.clear()
        if completion and completion.lease == name:
            if completion.lacks_results:
                raise StateError(
                    f"cannot collect the results of reknit.lease({name!r}): some results of "
                    "completed shards are missing from the event log",
                    hint="add --resume never to process all shards again",
                )
            results |= {result.number: result.value for result in completion.results}
    lease = matcher.state.leases.get(name)
    return results, size(lease.completed_shards + lease.failed_shards) if lease else 0
