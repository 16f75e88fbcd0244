"""The communication between ``reknit.lease`` and the shards service."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Mapping
from typing import Any

import msgspec

from reknit._utils.errors import ControlPlaneUnreachable, ShardsFailed, UsageError
from reknit._utils.formatting import format_count
from reknit.bus.bus import FollowFrom, Received
from reknit.bus.bus_thread import BusThread
from reknit.bus.follow import LogSubscription
from reknit.config.child_process_env import WorkerContext
from reknit.events import (
    Grant,
    LeaseGranted,
    LeaseLoopChanged,
    ResultsPublished,
    ShardResult,
    ShardsReported,
)
from reknit.worker.process.current_session import BROKER_TIMEOUT, ActiveSession
from reknit.worker.process.failure import Left, failure
from reknit.worker.process.lease_loops import LeaseLoops

from .shard_queue import REPORT_INTERVAL, ShardProgress, ShardQueue

_POLL_SECONDS = 0.5
# After this many seconds a request is repeated, because the broker may have lost its data.
_REQUEST_TIMEOUT = 30.0
_RESULT_BATCH_BYTES = 1024 * 1024
# Seconds after `close` in which a failure of the script still counts against its shard.
_RELEASE_DELAY = REPORT_INTERVAL
_FLUSH_TIMEOUT = 10.0
_MAX_LISTED_SHARDS = 5


class LeaseClient:
    """Requests the shards of one lease from the shards service, and reports their results.

    The script's thread alternates between :meth:`take` and :meth:`finish`, and then calls
    :meth:`close`. The bus thread runs ``_on_event`` and ``_tick``, so ``_condition`` guards all
    mutable fields. Its lock is reentrant, and must be held for ``_publish``.

    :meth:`close` does not release unfinished shards. If the script raises an exception in shard 7,
    the service must receive the failure report while this worker still holds shard 7, to count the
    failure against that shard. :meth:`release_shards` therefore runs after a short delay, or when
    the script opens its next lease or closes its session.

    Args:
        session: The session, which has the connection to the broker.
        context: This worker's identity.
        open_event: The event that describes the lease.
    """

    def __init__(
        self, session: ActiveSession, context: WorkerContext, open_event: LeaseLoopChanged
    ) -> None:
        assert session.bus is not None
        self._session = session
        self._bus = session.bus
        self._context = context
        self._open_event = open_event
        self._condition = threading.Condition()
        self._queue = ShardQueue()
        self._results: list[ShardResult] = []
        self._final_grant: Grant | None = None  # The grant without shards that ends the lease.
        self._closed_at: float | None = None
        self._has_released_shards = False
        # The previous lease loop may still hold shards, because it releases them with a delay.
        session.leases.release_shards()

        session.leases.open()
        try:
            self._subscription = self._subscribe()
        except BaseException:
            session.leases.close()
            raise
        self._bus.post(context.job, open_event)
        self._stop_timer = self._bus.every(REPORT_INTERVAL, self._tick)

    def _subscribe(self) -> LogSubscription:
        """Subscribe to the grants of shards, retrying while the broker is unavailable."""
        deadline = time.monotonic() + BROKER_TIMEOUT
        while True:
            try:
                return self._bus.follow(
                    self._on_event, job=self._context.job, areas=("lease",), from_seq=FollowFrom.NEW
                )
            except ControlPlaneUnreachable:
                if self._session.leave_reason is not None:
                    raise Left(self._session.leave_reason) from None
                if time.monotonic() > deadline:
                    raise
                time.sleep(_POLL_SECONDS)

    def take(self) -> int | None:
        """Wait for the next shard and return its number, or None when all shards are finished.

        Raises:
            UsageError: If another worker opened a lease with this name and a different source.
            ShardsFailed: If all shards are finished, and some have failed too often.
            Left: If this worker was asked to leave.
        """
        requested_at = time.monotonic()
        with self._condition:
            while self._session.leave_reason is None:
                number = self._queue.start(time.monotonic())
                if number is not None:
                    return number
                if self._final_grant is not None:
                    _check_final_grant(self._final_grant)
                    return None
                self._publish(self._queue.report(time.monotonic(), idle=True))
                self._condition.wait(_POLL_SECONDS)
                if time.monotonic() - requested_at > _REQUEST_TIMEOUT:
                    requested_at = time.monotonic()
                    self._queue.request_again()
                    self._bus.post(self._context.job, self._open_event)
        raise Left(self._session.leave_reason)

    def finish(self, value: bytes | None, error: str) -> None:
        """Finish the current shard.

        Args:
            value: Its serialized result, if it has one.
            error: The reason for its failure, or an empty string if it has succeeded.
        """
        with self._condition:
            token, number = self._queue.finish(time.monotonic(), error)
            if value is not None:
                self._results.append(ShardResult(number=number, token=token, value=value))
            batch_is_full = sum(len(result.value) for result in self._results) > _RESULT_BATCH_BYTES
            self._publish(self._queue.report(time.monotonic(), flush=batch_is_full))

    def close(self) -> None:
        """End the iteration over the lease.

        Unfinished shards are released to other workers shortly afterwards.
        """
        self._session.leases.close(self.release_shards)
        with self._condition:
            self._closed_at = time.monotonic()
            # After the final grant, a failure of the script concerns no shard. Before it, the loop
            # may be closing because of an exception, which must count against the current shard.
            if self._final_grant is not None:
                self._bus.post(
                    self._context.job, msgspec.structs.replace(self._open_event, has_ended=True)
                )
            self._publish(self._queue.report(time.monotonic(), flush=True))

        # Other workers repeat the shards whose reports are not stored in time.
        with contextlib.suppress(ControlPlaneUnreachable):
            self._bus.call(lambda _bus: self._subscription.stop(), _FLUSH_TIMEOUT)
            self._bus.call(lambda bus: bus.flush(_FLUSH_TIMEOUT), _FLUSH_TIMEOUT)

    def release_shards(self) -> None:
        """Release this worker's unfinished shards, so that other workers can process them.

        This is idempotent.
        """
        with self._condition:
            if not self._has_released_shards:
                self._has_released_shards = True
                self._stop_timer()
                self._publish(ShardProgress(), left=True)

    def _publish(self, report: ShardProgress | None, *, left: bool = False) -> None:
        """Publish the buffered results and then ``report``. Do nothing if ``report`` is None."""
        if report is None:
            return

        context = self._context
        lease = self._open_event.lease
        sender: dict[str, Any] = {
            "run": context.run,
            "lease": lease,
            "worker": context.worker,
            "incarnation": context.incarnation,
        }
        results = tuple(self._results)
        self._results = []
        if results:
            self._bus.post(context.job, ResultsPublished(results=results, **sender))
        progress = msgspec.structs.asdict(report)
        event = ShardsReported(results=len(results), left=left, **sender, **progress)
        self._bus.post(context.job, event)

    def _tick(self) -> None:
        """Report progress periodically, and release unfinished shards shortly after `close`."""
        with self._condition:
            if self._closed_at is None:
                self._publish(self._queue.report(time.monotonic()))
            elif time.monotonic() - self._closed_at > _RELEASE_DELAY:
                self.release_shards()

    def _on_event(self, received: Received) -> None:
        event = received.event
        context = self._context
        if not isinstance(event, LeaseGranted) or event.run != context.run:
            return

        recipient = (self._open_event.lease, context.worker, context.incarnation)
        for grant in event.grants:
            if (grant.lease, grant.worker, grant.incarnation) == recipient:
                with self._condition:
                    if grant.shards:
                        self._queue.add(event.token, grant.shards)
                    else:
                        self._final_grant = grant
                    self._condition.notify()


def _check_final_grant(grant: Grant) -> None:
    """Raise an error if the lease was rejected or if any of its shards exceeded the retry limit."""
    if grant.refused:
        raise UsageError(
            f"lease {grant.lease!r} was opened with a different source: {grant.refused}",
            hint=(
                "use a different lease name for each source, and sort sources whose order can "
                "vary, such as directory listings"
            ),
        )
    reasons = {shard.number: shard.reason for shard in grant.failed}
    raise_if_failed(grant.lease, reasons, grant.failed_count)


_RETRY_HINT = (
    "run the same command with the same --job to retry only the failed shards; `reknit shards "
    "show` lists them"
)


def raise_if_failed(
    lease: str, failed: Mapping[int, str], count: int, hint: str = _RETRY_HINT
) -> None:
    """Raise ``ShardsFailed`` if ``count`` is not 0.

    ``failed`` has the reasons for some of those shards.
    """
    if count == 0:
        return

    reasons = [f"shard {number}: {reason}" for number, reason in failed.items()]
    listed = reasons[:_MAX_LISTED_SHARDS]
    if count > len(listed):
        listed.append("…")
    raise ShardsFailed(
        f"{format_count(count, 'shard')} of lease {lease!r} exceeded the retry limit; all "
        f"other shards are done: {'; '.join(listed)}",
        hint=hint,
    )


class LeaseSession:
    """The session of a process that uses leases but has not joined the ring.

    ``reknit.join()`` replaces it.
    """

    def __init__(self, context: WorkerContext) -> None:
        self.context = context
        self.leave_reason: str | None = None
        self.leases = LeaseLoops()
        self.bus = BusThread(context.endpoint, context.worker)
        self.bus.start(timeout=BROKER_TIMEOUT)

    def handle_failure(self, error: BaseException) -> None:
        """Publish an event that reports an exception raised by the script."""
        context = self.context
        self.bus.post(
            context.job, failure(error, worker=context.worker, incarnation=context.incarnation)
        )

    def drain(self, reason: str) -> None:
        """Make this worker leave the job after its current shard.

        This can be called from a signal handler.

        Raises:
            Left: If no lease is open, so that there is no shard to finish.
        """
        self.leave_reason = reason or "the worker was drained"
        if not self.leases.is_running:
            raise Left(self.leave_reason)
