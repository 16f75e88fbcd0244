"""Events for `reknit.lease`, which distributes independent work items (shards) to workers."""

from __future__ import annotations

from .common import Event, Record

Spans = tuple[tuple[int, int], ...]
"""Shard numbers as non-overlapping ranges `[first, end)` in ascending order."""


class Taken(Record, frozen=True):
    """The work items (shards) that were assigned to a worker together."""

    # Fencing token of the `lease.granted` event, which invalidates earlier holders of the shards.
    token: int
    shards: Spans


class FailedShard(Record, frozen=True):
    """A work item (shard) of `reknit.lease` that a worker failed to process, and the reason."""

    number: int
    reason: str
    token: int = 0  # Fencing token under which the worker held the shard.


class Grant(Record, frozen=True):
    """The response to a worker's request for more work items (shards) from `reknit.lease`."""

    lease: str
    worker: str
    incarnation: int
    # The granted shards. Empty if no shards remain or the worker is rejected.
    shards: Spans = ()
    # The reason if the worker is rejected.
    refused: str = ""
    # In the final grant, the first few shards that were marked failed.
    failed: tuple[FailedShard, ...] = ()
    # In the final grant, the total number of shards that were marked failed.
    failed_count: int = 0


class LeaseGranted(Event, frozen=True, tag="lease.granted"):
    """Reports that work items (shards) of `reknit.lease` were assigned to workers.

    The event is appended with compare-and-set, so a work item is never assigned to two workers at
    once.
    """

    run: str
    token: int  # Fencing token, which counts the `lease.granted` events of the job.
    grants: tuple[Grant, ...]


class ShardsReported(Event, frozen=True, tag="work.reported"):
    """A worker reports the work items (shards) that it has processed, and requests more."""

    run: str
    lease: str
    worker: str
    incarnation: int
    done: tuple[Taken, ...] = ()
    failed: tuple[FailedShard, ...] = ()
    # Shards returned unstarted because the worker's current shard is slow.
    returned: tuple[Taken, ...] = ()
    # Number of results published in `results.given` events since the last report.
    results: int = 0
    # Maximum number of additional shards that the worker requests.
    want: int = 0
    # The worker has stopped working on this lease and releases its remaining shards.
    left: bool = False


class ShardsRequeued(Event, frozen=True, tag="work.requeued"):
    """A user's request to retry work items (shards) that were marked as failed."""

    lease: str
    shards: tuple[int, ...] = ()  # The shards to retry. Empty means all failed shards.


class ShardResult(Record, frozen=True):
    """The result that the script produced for one work item (shard) of `reknit.lease`."""

    number: int
    token: int  # Fencing token under which the worker held the shard.
    value: bytes  # The result, encoded by `worker/leases/value_bytes.py`.


class ResultsPublished(Event, frozen=True, tag="results.given"):
    """Contains the results that a worker produced for work items (shards) of `reknit.lease`.

    A result is valid only after the shards service accepts the `work.reported` event that marks its
    work item as done.
    """

    run: str
    lease: str
    worker: str
    incarnation: int
    results: tuple[ShardResult, ...]
