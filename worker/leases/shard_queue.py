"""Tracks the shards that are leased to this worker and its unreported progress, without I/O.

If shards are quick to process, the worker prefetches a fraction of a second's worth and reports
them in batches. If they are slow, it requests the next shard only after finishing the current one.
This minimizes both the time spent waiting for the broker and the number of shards withheld from
other workers.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from reknit.events import FailedShard, Spans, Taken
from reknit.job.leases import ranges

PREFETCH_SECONDS = 0.4  # The amount of work to keep in the queue.
MAX_REQUEST = 1024  # The maximum number of shards per request.
REPORT_INTERVAL = 0.2  # The maximum time in seconds before a finished shard is reported.
RETURN_AFTER = 1.0  # After this many seconds on one shard, the queued shards are returned.
_SMOOTHING = 0.2  # The weight of the latest shard in the mean duration.


class LeasedShard(NamedTuple):
    """A shard, and the fencing token under which it was leased to this worker."""

    token: int
    number: int


class ShardProgress(NamedTuple):
    """The shards that a worker has finished, failed or released, and how many more it wants."""

    done: tuple[Taken, ...] = ()
    failed: tuple[FailedShard, ...] = ()
    returned: tuple[Taken, ...] = ()
    want: int = 0

    def with_failed(self, shards: Sequence[LeasedShard], reason: str) -> ShardProgress:
        """Return this report with some of its completed shards marked as failed."""
        done = {
            LeasedShard(part.token, number)
            for part in self.done
            for number in ranges.numbers(part.shards)
        }
        failed = tuple(FailedShard(number, reason, token) for token, number in shards)
        remaining = _by_token(sorted(done.difference(shards)))
        return self._replace(done=remaining, failed=self.failed + failed)


class ShardQueue:
    """Queues this worker's leased shards, and decides when to request, release and report them.

    A shard waits after :meth:`add`, is current after :meth:`start`, and is done or failed after
    :meth:`finish`. :meth:`report` removes the finished shards, so its result must be published. The
    caller provides the locking.
    """

    def __init__(self) -> None:
        # The shard in progress.
        self.current: LeasedShard | None = None
        self._waiting: collections.deque[LeasedShard] = collections.deque()
        self._done: list[LeasedShard] = []
        self._failed: list[FailedShard] = []
        self._started_at = 0.0
        self._report_at = math.inf
        # The smoothed duration of a shard, or 0 before the first one has finished.
        self._mean_seconds = 0.0
        self.is_request_pending = False

    def add(self, token: int, shards: Spans) -> None:
        """Queue the shards that were leased to this worker under a fencing token."""
        self._waiting.extend(LeasedShard(token, number) for number in ranges.numbers(shards))
        self.is_request_pending = False

    def start(self, now: float) -> int | None:
        """Start the next shard and return its number, or None if the queue is empty."""
        if not self._waiting:
            return None
        self.current = self._waiting.popleft()
        self._started_at = now
        return self.current.number

    def finish(self, now: float, failure: str = "") -> LeasedShard:
        """Finish the current shard, and return its fencing token and index.

        A nonempty ``failure`` marks it failed.
        """
        assert self.current is not None
        shard = self.current
        self.current = None

        duration = now - self._started_at
        if self._mean_seconds:
            self._mean_seconds += (duration - self._mean_seconds) * _SMOOTHING
        else:
            self._mean_seconds = duration

        self._report_at = min(self._report_at, now + REPORT_INTERVAL)
        if failure:
            self._failed.append(FailedShard(number=shard.number, reason=failure, token=shard.token))
        else:
            self._done.append(shard)
        return shard

    def report(
        self, now: float, *, idle: bool = False, flush: bool = False
    ) -> ShardProgress | None:
        """Return a report of this worker's progress on its shards, or None if no report is due yet.

        Args:
            now: The current time.
            idle: Whether the worker has nothing to process.
            flush: Whether to report all progress immediately, without requesting more shards.
        """
        want = 0
        if not (self.is_request_pending or flush):
            want = self._request_size(idle=idle)

        returned: tuple[Taken, ...] = ()
        if self.current is not None and now - self._started_at > RETURN_AFTER:
            returned = _by_token(self._waiting)
            self._waiting.clear()

        is_due = (self._done or self._failed) and (idle or flush or now >= self._report_at)
        if not (want or returned or is_due):
            return None

        report = ShardProgress(_by_token(self._done), tuple(self._failed), returned, want)
        self._done.clear()
        self._failed.clear()
        self._report_at = math.inf
        if want:
            self.is_request_pending = True
        return report

    def _request_size(self, *, idle: bool) -> int:
        """Return the number of shards to request now."""
        target = 0
        if self._mean_seconds:
            target = min(MAX_REQUEST, int(PREFETCH_SECONDS / self._mean_seconds))
        if idle:
            return max(1, target)

        # Request nothing during a shard. It may be a long one, which the mean does not reflect yet.
        if self.current is not None:
            return 0
        # The queue is refilled only when it is half empty, so that requests are batched.
        if 2 * len(self._waiting) > target:
            return 0
        return target - len(self._waiting)


def _by_token(shards: Iterable[LeasedShard]) -> tuple[Taken, ...]:
    by_token: dict[int, list[int]] = {}
    for token, number in shards:
        by_token.setdefault(token, []).append(number)
    return tuple(
        Taken(token=token, shards=ranges.from_numbers(numbers))
        for token, numbers in by_token.items()
    )
