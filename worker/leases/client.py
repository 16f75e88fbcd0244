"""The queues from which ``reknit.lease`` takes shards: the shards service, or a local one."""

from __future__ import annotations

import contextlib
import itertools
import math
import signal
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from reknit._utils.errors import ControlPlaneUnreachable, LogReplaced, ShardsFailed, UsageError
from reknit._utils.file_digests import text_digest
from reknit._utils.formatting import format_count
from reknit.bus.bus import FollowFrom, Received
from reknit.bus.bus_thread import BusThread
from reknit.bus.follow import LogSubscription
from reknit.config.child_process_env import WorkerContext
from reknit.events import (
    FailedShard,
    Grant,
    JobSubmitted,
    LeaseGranted,
    LeaseLoopChanged,
    ResultsPublished,
    ShardResult,
    ShardsReported,
    WorkerRefused,
)
from reknit.job.leases.results import results_of
from reknit.job.leases.state import RESULT_AREAS
from reknit.worker.process import current_session, script_snapshot, sigterm
from reknit.worker.process.current_session import BROKER_TIMEOUT, ActiveSession, LeaseLoops
from reknit.worker.process.failure import Left, failure
from reknit.worker.process.preloading import recorder

from . import weight_files
from .shard_queue import REPORT_INTERVAL, LeasedShard, ShardProgress, ShardQueue

_POLL_SECONDS = 0.5
# After this many seconds a request is repeated, because the broker may have lost its data.
_REQUEST_TIMEOUT = 30.0
_RESULT_BATCH_BYTES = 1024 * 1024
_MAX_ERROR_LENGTH = 2000  # The errors of a thousand shards must fit into one report.
# Seconds after `close` in which a failure of the script still counts against its shard.
_RELEASE_DELAY = REPORT_INTERVAL
_FLUSH_TIMEOUT = 10.0
_RESULTS_TIMEOUT = 600.0
_RESTORE_TIMEOUT = 60.0  # For the results of a lost event log.
_MAX_LISTED_SHARDS = 5

# The job, run and name of each lease that this process has finished.
_finished_leases: set[tuple[str, str, str]] = set()
# These also include the leases that have ended with `ShardsFailed`.
_ended_leases: set[tuple[str, str, str]] = set()
# The first digest of each imported file. A later edit does not change what this process runs.
_code: dict[str, str] = {}


class LeaseClient:
    """Requests the shards of one lease from the shards service, and reports their results.

    The script's thread alternates between :meth:`take` and :meth:`finish`, and then calls
    :meth:`close`. The bus thread runs ``_on_event`` and ``_tick``, so ``_condition`` guards all
    mutable fields. Its lock is reentrant, and must be held for ``_publish``.

    :meth:`close` does not release unfinished shards. If the script raises an exception in shard 7,
    the service must receive the failure report while this worker still holds shard 7, to count the
    failure against that shard. :meth:`release_shards` therefore runs after a short delay, or when
    the script opens its next lease or closes its session.
    """

    def __init__(self, context: WorkerContext, opened: LeaseLoopChanged) -> None:
        self._session, self._bus = _connect(context)
        self._key = (context.job, context.run, opened.lease)
        if self._key in _finished_leases:
            raise _repeated_pass_error(opened.lease)
        self._snapshot = Path(context.sources) if context.sources else None
        self._module_count = len(sys.modules)
        _code.update(weight_files.digests())
        self._data = opened.code
        opened = msgspec.structs.replace(opened, code=self._read_code())
        # The script has finished its imports, so the agent can now prepare standby processes.
        recorder.finish()

        self._job = context.job
        self._opened = opened
        self._sender = (context.run, opened.lease, context.worker, context.incarnation)
        self._condition = threading.Condition()
        self._queue = ShardQueue()
        self._results: list[ShardResult] = []
        self._final_grant: Grant | None = None  # The grant without shards that ends the lease.
        self._closed_at: float | None = None
        self._has_released_shards = False

        loops = self._session.leases
        loops.release_shards()  # The previous loop releases its shards with a delay.
        loops.open()
        try:
            self._subscription = self._subscribe()
        except BaseException:
            loops.close()
            raise
        self._bus.post(self._job, opened)
        self._stop_timer = self._bus.every(REPORT_INTERVAL, self._tick)

    def _read_code(self) -> dict[str, str]:
        """Return the digests of the user's files that this process runs, and of its inputs."""
        if self._snapshot:
            sources = script_snapshot.read_loaded_sources()
            script_snapshot.save(self._snapshot, sources)  # Later workers must run the same code.
            # The snapshot may predate an edit that was made after this process had started.
            sources |= script_snapshot.load(self._snapshot)
            # Version 0.7.0 has stored only the digest of the text.
            texts = script_snapshot.digests(sources, text_digest)
            for name, syntax in script_snapshot.digests(sources).items():
                key = name.encode(errors="backslashreplace").decode()
                _code.setdefault(key, f"{syntax} {texts[name]}")
        return _code | self._data

    def _report_imports(self) -> None:
        """Have the service check the modules that the loop's body has imported."""
        if len(sys.modules) == self._module_count:
            return
        self._module_count = len(sys.modules)
        if (code := self._read_code()) != self._opened.code:
            self._opened = msgspec.structs.replace(self._opened, code=code)
            self._bus.post(self._job, self._opened)

    def _subscribe(self) -> LogSubscription:
        """Subscribe to the grants of shards, retrying while the broker is unavailable."""
        deadline = time.monotonic() + BROKER_TIMEOUT
        while True:
            try:
                return self._bus.follow(
                    self._on_event,
                    job=self._job,
                    areas=("lease", "job.submitted"),
                    from_seq=FollowFrom.NEW,
                )
            except ControlPlaneUnreachable:
                if self._session.leave_reason is not None:
                    raise Left(self._session.leave_reason) from None
                if time.monotonic() > deadline:
                    raise
                time.sleep(_POLL_SECONDS)

    def take(self) -> int | None:
        """Wait for the next shard and return its number, or None when all shards are finished."""
        requested_at = time.monotonic()
        with self._condition:
            while self._session.leave_reason is None:
                number = self._queue.start(time.monotonic())
                if number is not None:
                    return number
                if self._final_grant is not None:
                    self._check_final_grant(self._final_grant)
                    _finished_leases.add(self._key)
                    return None
                self._publish(self._queue.report(time.monotonic(), idle=True))
                self._condition.wait(_POLL_SECONDS)
                if time.monotonic() - requested_at > _REQUEST_TIMEOUT:
                    requested_at = time.monotonic()
                    self._open_again()
        raise Left(self._session.leave_reason)

    def _open_again(self) -> None:
        """Repeat what a new event log needs before it can grant shards to this worker."""
        self._queue.is_request_pending = False
        self._bus.post(self._job, self._opened)

    def _check_final_grant(self, grant: Grant) -> None:
        """Raise an error if this worker is rejected, or if a shard has exceeded the retry limit."""
        if grant.refused:
            error = _refusal_error(grant)
            # The agent does not restart a rejected worker, which would only be rejected again.
            reason = f"{error}; {error.hint}"
            self._bus.post(self._job, WorkerRefused(grant.worker, grant.incarnation, reason))
            raise error
        _ended_leases.add(self._key)
        if grant.failed_count:
            hint = (
                "run the same command with the same --job to retry only the failed shards, with "
                "--resume latest if you edit the script; `reknit shards show` lists them"
            )
            raise _failed_error(grant.lease, grant.failed, grant.failed_count, hint)

    def finish(self, value: bytes | None, error: str) -> None:
        """Finish the current shard with its serialized result, if any, or with an error."""
        self._report_imports()
        if len(error) > _MAX_ERROR_LENGTH:
            half = _MAX_ERROR_LENGTH // 2
            error = f"{error[:half]} … {error[-half:]}"
        with self._condition:
            if value is not None and len(value) > _RESULT_BATCH_BYTES:
                # If the broker rejects this result, the earlier ones must not fail with it.
                self._publish(self._queue.report(time.monotonic(), flush=True))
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
            # The error of a rejected worker counts as one inside the loop, which ends no run.
            if self._final_grant is not None and not self._final_grant.refused:
                self._bus.post(self._job, msgspec.structs.replace(self._opened, has_ended=True))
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

        results = tuple(self._results)
        self._results = []

        def reported(rejection: str) -> ShardsReported:
            progress, count = report, len(results)
            if rejection:
                shards = [LeasedShard(result.token, result.number) for result in results]
                progress = report.with_failed(shards, f"failed to store the result: {rejection}")
                count = 0
            return ShardsReported(*self._sender, results=count, left=left, **progress._asdict())

        if results:
            self._bus.post_and_report(self._job, ResultsPublished(*self._sender, results), reported)
        else:
            self._bus.post(self._job, reported(""))

    def _tick(self) -> None:
        """Report progress periodically, and release unfinished shards shortly after `close`."""
        with self._condition:
            if self._closed_at is None:
                self._publish(self._queue.report(time.monotonic()))
            elif time.monotonic() - self._closed_at > _RELEASE_DELAY:
                self.release_shards()

    def _on_event(self, received: Received) -> None:
        event = received.event
        if isinstance(event, JobSubmitted) and event.run == self._opened.run:
            with self._condition:
                if self._final_grant is None and self._closed_at is None:
                    self._open_again()
                    self._condition.notify()
        if not isinstance(event, LeaseGranted):
            return
        for grant in event.grants:
            if (event.run, grant.lease, grant.worker, grant.incarnation) == self._sender:
                with self._condition:
                    if grant.shards:
                        self._queue.add(event.token, grant.shards)
                    else:
                        self._final_grant = grant
                    self._condition.notify()


def _refusal_error(grant: Grant) -> UsageError:
    if grant.has_other_code:
        return UsageError(
            f"lease {grant.lease!r} would mix the results of different inputs: {grant.refused}",
            hint="add --resume latest to keep those results, or --resume never to process all "
            "shards again",
        )
    return UsageError(
        f"lease {grant.lease!r} was opened with a different source: {grant.refused}",
        hint=(
            "use a different lease name for each source, and sort sources whose order can "
            "vary, such as directory listings"
        ),
    )


def _failed_error(name: str, failed: Sequence[FailedShard], count: int, hint: str) -> ShardsFailed:
    listed = [f"shard {shard.number}: {shard.reason}" for shard in failed[:_MAX_LISTED_SHARDS]]
    if count > len(listed):
        listed.append("…")
    return ShardsFailed(
        f"{format_count(count, 'shard')} of lease {name!r} exceeded the retry limit; all "
        f"other shards are done: {'; '.join(listed)}",
        hint=hint,
    )


def _repeated_pass_error(name: str) -> UsageError:
    return UsageError(
        f"this process has already iterated over reknit.lease({name!r}), "
        "and a name can be used only once per run",
        hint=f"use a different name for each pass: reknit.lease(f'{name}-{{epoch}}', …)",
    )


class LocalQueue:
    """Replaces `LeaseClient` in a process without a launcher, which processes all shards."""

    def __init__(self, name: str, shards: int, tries: int) -> None:
        self.results: dict[int, bytes] = {}
        self.finished = 0
        self._name = name
        self._failed: list[FailedShard] = []
        # Pairs of a shard and its remaining tries. The iterator also sees later retries.
        self._retries: list[tuple[int, int]] = []
        self._waiting = itertools.chain(
            ((number, tries) for number in range(shards)), self._retries
        )
        self._current = next(self._waiting, None)
        self._has_ended = False

    def take(self) -> int | None:
        """Return the first unfinished shard, if any."""
        if self._current:
            return self._current[0]
        if self._failed:
            hint = "catch ShardsFailed to continue without the failed shards"
            raise _failed_error(self._name, self._failed, len(self._failed), hint)
        if self._has_ended:
            raise _repeated_pass_error(self._name)
        self._has_ended = True
        return None

    def finish(self, value: bytes | None, error: str) -> None:
        """Finish the shard that `take` has returned."""
        assert self._current is not None
        number, tries = self._current
        if error and tries > 1:
            self._retries.append((number, tries - 1))
        else:
            self.finished += 1
            if error:
                self._failed.append(FailedShard(number, error))
            elif value is not None:
                self.results[number] = value
        self._current = next(self._waiting, None)


def read_results(context: WorkerContext, name: str, shards: int) -> tuple[dict[int, bytes], int]:
    """Read a lease's results by shard number, and its number of finished shards.

    If this process has seen all `shards` finish, only a lost event log can explain missing ones.
    The call then waits for the new log to restore them.
    """
    _, thread = _connect(context)
    deadline = math.inf
    while time.monotonic() < deadline:
        with contextlib.suppress(LogReplaced):
            log = thread.call(
                lambda bus: bus.backlog(
                    job=context.job, areas=RESULT_AREAS, timeout=_RESULTS_TIMEOUT
                ),
                _RESULTS_TIMEOUT,
            )
            results, finished = results_of(log, name)
            if finished >= shards or (context.job, context.run, name) not in _ended_leases:
                return results, finished
        deadline = min(deadline, time.monotonic() + _RESTORE_TIMEOUT)
        time.sleep(_POLL_SECONDS)
    raise ControlPlaneUnreachable(
        f"some results of lease {name!r} were lost with the event log",
        hint="run the same command with the same --job to process only the missing shards",
    )


def _connect(context: WorkerContext) -> tuple[ActiveSession, BusThread]:
    """Return this process's session and its connection, and start them if necessary."""
    current = current_session.current()
    if current is not None and current.bus is not None:
        return current, current.bus
    # The script may have replaced the SIGTERM handler through which the agent drains this worker.
    sigterm.reinstall_handler()
    if current_session.history.must_leave:
        raise SystemExit(128 + signal.SIGTERM)
    session = LeaseSession(context)
    current_session.set_current(session)
    return session, session.bus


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
