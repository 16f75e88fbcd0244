"""Tracks the work items (shards) assigned to this worker and its unreported progress, without any I/O.

If shards are quick to process, the worker prefetches a fraction of a second's worth and reports
them in batches. If they are slow, it requests the next shard only after finishing the current one.
This minimizes both the time spent waiting for the broker and the number of shards withheld from
other workers.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable

import msgspec

from reknit.events import FailedShard, Spans, Taken
from reknit.job.leases import ranges

PREFETCH_SECONDS = 0.4  # The amount of work to keep in the queue.
MAX_REQUEST = 1024  # The maximum number of shards per request.
REPORT_INTERVAL = 0.2  # The maximum time in seconds before a finished shard is reported.
RETURN_AFTER = 1.0  # After this many seconds on one shard, the queued shards are returned.
_SMOOTHING = 0.2


class Report(msgspec.Struct, frozen=True):
    """A worker's progress on leased shards: which are done, failed or released, and how many more it requests."""

    done: tuple[Taken, ...] = ()
    failed: tuple[FailedShard, ...] = ()
    returned: tuple[Taken, ...] = ()
    want: int = 0


class ShardQueue:
    """Queues this worker's leased shards, and decides when to request, release and report them."""

    def __init__(self) -> None:
        # The token and the number of the shard in progress.
        self.current: tuple[int, int] | None = None
        self._waiting: collections.deque[tuple[int, int]] = collections.deque()
        self._done: list[tuple[int, int]] = []
        self._failed: list[FailedShard] = []
        self._started_at = 0.0
        self._unreported_since = 0.0
        # The smoothed duration of a shard, or 0 before the first one has finished.
        self._mean_seconds = 0.0
        self._request_pending = False

    def add(self, token: int, shards: Spans) -> None:
        """Queue the shards that the shards service has leased to this worker under the given fencing token."""
        self._waiting.extend((token, number) for number in ranges.numbers(shards))
        self._request_pending = False

    def request_again(self) -> None:
        """Allow a new request for shards, because the previous request may have been lost."""
        self._request_pending = False

    def begin(self, now: float) -> int | None:
        """Start the next shard and return its number, or None if the queue is empty."""
        if not self._waiting:
            return None
        self.current = self._waiting.popleft()
        self._started_at = now
        return self.current[1]

    def finish(self, now: float, failure: str = "") -> tuple[int, int]:
        """Finish the current shard, and return its fencing token and index.

        A nonempty ``failure`` marks it failed.
        """
        assert self.current is not None
        (token, number) = self.current
        self.current = None
        duration = now - self._started_at
        self._mean_seconds += (duration - self._mean_seconds) * (
            _SMOOTHING if self._mean_seconds else 1.0
        )
        if not (self._done or self._failed):
            self._unreported_since = now
        if failure:
            self._failed.append(FailedShard(number=number, reason=failure, token=token))
        else:
            self._done.append((token, number))
        return token, number

    def report(self, now: float, *, idle: bool = False, flush: bool = False) -> Report | None:
        """Return a report of this worker's progress on its shards, or None if no report is due yet.

        Args:
            now: The current time.
            idle: Whether the worker has nothing to process.
            flush: Whether to report all progress immediately, without requesting more shards.
        """
        want = 0 if self._request_pending or flush else self._request_size(idle=idle)
        returned: tuple[Taken, ...] = ()
        if self.current and self._waiting and now - self._started_at > RETURN_AFTER:
            returned = _by_token(self._waiting)
            self._waiting.clear()
        unreported = bool(self._done or self._failed)
        if not (
            want
            or returned
            or (unreported and (idle or flush or now - self._unreported_since >= REPORT_INTERVAL))
        ):
            return None
        report = Report(_by_token(self._done), tuple(self._failed), returned, want)
        self._done.clear()
        self._failed.clear()
        if want:
            self._request_pending = True
        return report

    def _request_size(self, *, idle: bool) -> int:
        """Return the number of shards to request now."""
        target = (
            min(MAX_REQUEST, int(PREFETCH_SECONDS / self._mean_seconds))
            if self._mean_seconds
            else 0
        )
        if idle:
            return max(1, target)
        # Request nothing during a shard. It may be a long one, which the mean does not reflect yet.
        return (
            target - len(self._waiting)
            if not self.current and 2 * len(self._waiting) <= target
            else 0
        )


def _by_token(shards: Iterable[tuple[int, int]]) -> tuple[Taken, ...]:
    by_token: dict[int, list[int]] = {}
    for token, number in shards:
        by_token.setdefault(token, []).append(number)
    return tuple(
        Taken(token=token, shards=ranges.from_numbers(numbers))
        for token, numbers in by_token.items()
    )
