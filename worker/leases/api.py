"""``reknit.lease``: distributes the shards of a data source to whichever worker is free, without a ring.

Importing this module does not import torch.
"""

from __future__ import annotations

import collections
import contextlib
import importlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PurePath
from typing import Any

import msgspec
import xxhash

from reknit._utils.errors import ControlPlaneUnreachable, ShardsFailed, StateError, UsageError
from reknit._utils.formatting import format_count
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.bus.follow import LogSubscription
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import (
    Grant,
    LeaseGranted,
    ResultsPublished,
    ShardResult,
    ShardsReported,
    WorkerLeasing,
)
from reknit.events.subjects import valid_name
from reknit.job.leases.state import READ, results_of
from reknit.worker.process import current_session, script_snapshot, sigterm
from reknit.worker.process.current_session import BROKER_TIMEOUT, ActiveSession
from reknit.worker.process.failure import Left, failure
from reknit.worker.process.preloading import recorder

from .shard_queue import REPORT_INTERVAL, Report, ShardQueue

_MAX_RESULT_BYTES = 4 * 1024 * 1024  # A result is stored in the event log.
_RESULTS_TIMEOUT = 600.0  # In seconds.
# The rows are sampled, because an array can be a mapped file that is larger than memory.
_MAX_COMPARED_ROWS = 1024
_PLAIN_TYPES = (str, int, float, bytes, PurePath)
"""The item types that are compared by value to check that all workers have the same data source."""


class Shard(list[Any]):
    """A list of items from a data source, which :func:`lease` assigns to one worker for processing.

    Attributes:
        number: The index of the shard in the whole lease, in the order in which shards are
            distributed.
        epoch: The epoch of the shard, counted from 0.
        indices: The positions of the items in the source.
        result: Set this to keep a result of up to 4 MiB. It can contain tensors, arrays, numbers,
            strings and containers. One result is kept even if the shard is processed twice.
        failure: The reason that was passed to :meth:`fail`, or an empty string.
    """

    closed = False  # Whether the script has requested the next shard.

    def __init__(self, items: Sequence[Any], number: int, epoch: int, indices: range) -> None:
        super().__init__(items)
        self.number = number
        self.epoch = epoch
        self.indices = indices
        self.result: Any = None
        self.failure = ""

    def __setattr__(self, name: str, value: Any) -> None:
        if self.closed and name in {"result", "failure"}:
            raise UsageError(
                f"cannot set the {name} of shard {self.number}: the shard was completed when the "
                "next one was requested",
                hint=(
                    "finish each shard inside the loop; do not call list(lease), and use a pool "
                    "only for the items of one shard"
                ),
            )
        super().__setattr__(name, value)

    def fail(self, reason: object) -> None:
        """Mark the shard as failed. It is retried later, until it has failed ``tries`` times."""
        self.failure = str(reason) or type(reason).__name__


class Lease:
    """An iterable over the shards of a data source that this worker processes.

    Create it with :func:`lease`.
    """

    def __init__(
        self,
        name: str,
        source: Any,
        *,
        size: int,
        epochs: int,
        tries: int,
        priority: Callable[[list[Any]], float] | None,
    ) -> None:
        self.name = valid_name(name, "lease")
        _check_source(name, source)
        if min(size, epochs, tries) < 1:
            raise UsageError(
                f"reknit.lease({name!r}): the arguments size, epochs and tries must be at least 1"
            )
        self._source = source
        self._size = size
        self._epochs = epochs
        self._tries = tries
        self._count = -(-len(source) // size)
        # The positions of the shards in the source, by priority.
        self._order: Sequence[int] = range(self._count)
        if priority is not None:
            priorities = [priority(self._items(position)) for position in self._order]
            self._order = sorted(self._order, key=lambda position: -priorities[position])
        # Results and finished shards are stored here only without a launcher.
        self._local_results: dict[int, bytes] = {}
        self._settled: set[int] = set()

    def __len__(self) -> int:
        """Return the number of shards in all epochs."""
        return self._count * self._epochs

    def __iter__(self) -> Iterator[Shard]:
        """Yield shards until the workers have finished all of them.

        Requesting a shard finishes the previous one.

        Raises:
            ShardsFailed: At the end, if any shard has failed too often.
            UsageError: If ``reknit run`` has no ``--ring`` flag, or if another worker opened a
                lease with this name and a different source.
            StateError: If a result is not serializable or is too large.
        """
        current_session.require_ring_mode("reknit.lease()")
        if not os.environ.get(WORKER):
            return self._local_shards()
        return self._leased_shards(from_env(WORKER, WorkerContext))

    def results(self) -> list[Any]:
        """Return the results of all shards in source order, epoch by epoch.

        Any worker can call this.

        The entry is None for a shard that has no result or that failed too often.

        Raises:
            UsageError: If some shards are not finished yet.
        """
        if not os.environ.get(WORKER):
            results = self._local_results
            settled = len(self._settled)
        else:
            context = from_env(WORKER, WorkerContext)
            bus = _session(context).bus
            assert bus is not None
            log = bus.call(
                lambda bus: bus.backlog(job=context.job, areas=READ, deadline=_RESULTS_TIMEOUT),
                _RESULTS_TIMEOUT,
            )
            results, settled = results_of(log, self.name)
        if settled < len(self):
            message = f"{len(self) - settled} shards of lease {self.name!r} are not done yet"
            raise UsageError(message, hint="read the results after the loop over the shards")
        values = {number: _codec().from_bytes(data) for number, data in results.items()}
        ranks = sorted(range(self._count), key=self._order.__getitem__)
        return [
            values.get(epoch * self._count + rank)
            for epoch in range(self._epochs)
            for rank in ranks
        ]

    def _leased_shards(self, context: WorkerContext) -> Iterator[Shard]:
        session = _session(context)
        if self.name in _open_leases:
            raise StateError(
                "this process is already iterating over the work items of "
                f"reknit.lease({self.name!r})"
            )
        key = (context.job, context.run, self.name)
        if key in _finished_leases:
            raise UsageError(
                f"this process has already iterated over reknit.lease({self.name!r}), "
                "and a name can be used only once per run",
                hint=f"use a different name for each pass: reknit.lease(f'{self.name}-{{epoch}}', …)",
            )
        if context.sources:  # Workers that start later must run the same sources.
            script_snapshot.save_loaded(Path(context.sources))
        recorder.finish()
        opened = WorkerLeasing(
            worker=context.worker,
            incarnation=context.incarnation,
            node=context.node,
            run=context.run,
            lease=self.name,
            shards=self._count,
            epochs=self._epochs,
            size=self._size,
            items=len(self._source),
            source=_digest(self._source, self._order),
            tries=self._tries,
        )
        _open_leases.add(self.name)
        shards = _LeaseClient(session, context, opened)
        try:
            while (number := shards.take()) is not None:
                shard = self._shard(number)
                yield shard
                shard.closed = True
                shards.finish(None if shard.failure else _result(shard), shard.failure)
            _finished_leases.add(key)
        finally:
            _open_leases.discard(self.name)
            shards.close()

    def _local_shards(self) -> Iterator[Shard]:
        """Yield all shards in this process, which runs without a launcher."""
        waiting = collections.deque(
            number for number in range(len(self)) if number not in self._settled
        )
        failures: dict[int, list[str]] = {}
        while waiting:
            shard = self._shard(waiting.popleft())
            yield shard
            shard.closed = True
            if shard.failure:
                reasons = failures.setdefault(shard.number, [])
                reasons.append(shard.failure)
                if len(reasons) < self._tries:
                    waiting.append(shard.number)
                    continue
            elif (result := _result(shard)) is not None:
                self._local_results[shard.number] = result
            self._settled.add(shard.number)
        failed = {
            number: reasons[-1]
            for number, reasons in failures.items()
            if len(reasons) >= self._tries
        }
        _raise_if_failed(
            self.name,
            failed,
            len(failed),
            "catch ShardsFailed to continue without the failed shards",
        )

    def _items(self, position: int) -> list[Any]:
        return [self._source[i] for i in self._indices(position)]

    def _indices(self, position: int) -> range:
        return range(position * self._size, min((position + 1) * self._size, len(self._source)))

    def _shard(self, number: int) -> Shard:
        epoch, rank = divmod(number, self._count)
        position = self._order[rank]
        return Shard(self._items(position), number, epoch, self._indices(position))


_open_leases: set[str] = set()
"""The names of the leases that this process is iterating over."""
_finished_leases: set[tuple[str, str, str]] = set()
"""The job, run and name of each lease that this process has finished."""


def lease(
    name: str,
    source: Any,
    *,
    size: int = 1,
    epochs: int = 1,
    tries: int = 3,
    priority: Callable[[list[Any]], float] | None = None,
) -> Lease:
    """Distribute independent work, such as inference or preprocessing, among all workers.

    Each worker requests shards as it finishes them. If a worker dies, its unfinished shards are
    reassigned and its results are kept. A shard can therefore be processed twice, but only one
    result is kept. A resumed run processes only the unfinished shards. Without a launcher, this
    process handles all shards.

    Args:
        name: Identifies this work in the job. Each name is processed once per run.
        source: A list, an array, a dataset or another sequence. It must be equal on all workers.
        size: The number of items per shard.
        epochs: The number of times that each item is processed.
        tries: The number of failures after which a shard is no longer retried. An exception, a
            crash and a call of :meth:`Shard.fail` each count as a failure.
        priority: Maps the items of a shard to a number. Shards with higher numbers are processed
            first. By default, shards are processed in source order.

    Returns:
        An iterable of :class:`Shard` objects.

    Raises:
        UsageError: If the source is empty or is not a sequence, or if a number is less than 1.

    Example::

        work = reknit.lease("embed", files, size=8)
        for shard in work:
            shard.result = embed(shard)  # A shard is a list of up to 8 files.
        embeddings = work.results()
    """
    return Lease(name, source, size=size, epochs=epochs, tries=tries, priority=priority)


def _session(context: WorkerContext) -> current_session.ActiveSession:
    current = current_session.current()
    if current is not None and current.bus is not None:
        return current
    sigterm.reinstall_handler()
    if current_session.was_asked_to_leave():
        raise SystemExit(128 + signal.SIGTERM)
    session = LeaseSession(context)
    current_session.set_current(session)
    return session


def _check_source(name: str, source: Any) -> None:
    hint = "pass a list, such as sorted(directory.glob('*.txt')) or list(dataset)"
    if isinstance(source, str | bytes | PurePath):
        raise UsageError(
            f"the source of lease {name!r} must be a sequence of items, got a single "
            f"{type(source).__name__}",
            hint=hint,
        )
    indexed = hasattr(source, "__len__") and hasattr(source, "__getitem__")
    if not indexed or isinstance(source, Mapping) or hasattr(source, "iloc"):
        kind = type(source).__name__
        raise UsageError(
            f"the source of lease {name!r} must support integer indices, got a {kind}", hint=hint
        )
    if not len(source):
        raise UsageError(
            f"the source of lease {name!r} is empty", hint="check the path of the data"
        )


def _digest(source: Any, order: Sequence[int]) -> str:
    """Return a digest of a data source's items and custom shard order, or "" if neither can be compared."""
    if _is_array(source) or (isinstance(source, list | tuple) and _is_array(source[0])):
        # See `_codec`.
        content = importlib.import_module("reknit.worker.state.tensors.content_digest")
        source = [
            content.digest(source[i])
            for i in range(0, len(source), -(-len(source) // _MAX_COMPARED_ROWS))
        ]
    plain = isinstance(source, list | tuple | range) and all(map(_is_plain, source))
    if not plain and isinstance(order, range):
        return ""
    digest = xxhash.xxh3_64()
    for item in source if plain else ():
        digest.update(f"{item!r}\n".encode(errors="surrogatepass"))
    if not isinstance(order, range):
        digest.update(repr(order).encode())
    return digest.hexdigest()


def _is_array(value: Any) -> bool:
    return type(value).__module__ in {"numpy", "torch"}


def _is_plain(item: Any) -> bool:
    if type(item) is dict:
        return all(_is_plain(part) for pair in item.items() for part in pair)
    return (
        item is None
        or isinstance(item, _PLAIN_TYPES)
        or (type(item) in (list, tuple) and all(map(_is_plain, item)))
    )


def _codec() -> Any:
    # The import is deferred, so that a script without results does not load torch.
    return importlib.import_module("reknit.worker.leases.value_bytes")


def _result(shard: Shard) -> bytes | None:
    if shard.result is None:
        return None
    data: bytes = _codec().to_bytes(shard.result, f"the result of shard {shard.number}")
    if len(data) > _MAX_RESULT_BYTES:
        raise StateError(
            f"the result of shard {shard.number} is {len(data) / 2**20:.1f} MiB, but the limit is "
            f"{_MAX_RESULT_BYTES // 2**20} MiB",
            hint="write the result to a file and return its path, or use smaller shards",
        )
    return data


_POLL_SECONDS = 0.5
# After this many seconds a request is repeated, because the broker may have lost its data.
_REQUEST_TIMEOUT = 30.0
_RESULT_BATCH_BYTES = 1024 * 1024
_FLUSH_TIMEOUT = 10.0
_MAX_LISTED_SHARDS = 5


class _LeaseClient:
    """Requests the shards of one lease from the shards service, and reports their progress and results.

    Args:
        session: The session, which has the connection to the broker.
        context: This worker's identity.
        opened: The event that describes the lease.
    """

    def __init__(
        self, session: ActiveSession, context: WorkerContext, opened: WorkerLeasing
    ) -> None:
        assert session.bus is not None
        self._session = session
        self._bus = session.bus
        self._context = context
        self._opened = opened
        self._cv = threading.Condition()
        self._queue = ShardQueue()
        self._results: list[ShardResult] = []
        self._final_grant: Grant | None = None  # The grant without shards that ends the lease.
        self._closed_at: float | None = None
        self._left = False
        if session.return_shards is not None:
            session.return_shards()
        session.open_leases += 1
        self._subscription = self._subscribe()
        self._bus.post(context.job, opened)
        self._stop_timer = self._bus.every(REPORT_INTERVAL, self._tick)

    def _subscribe(self) -> LogSubscription:
        """Subscribe to the events that assign shards to workers, retrying while the broker is unavailable."""
        deadline = time.monotonic() + BROKER_TIMEOUT
        while True:
            try:
                return self._bus.follow(
                    self._on_event, job=self._context.job, areas=("lease",), from_seq=0
                )
            except ControlPlaneUnreachable:
                if self._session.leave_reason:
                    raise Left(self._session.leave_reason) from None
                if time.monotonic() > deadline:
                    raise
                time.sleep(_POLL_SECONDS)

    def take(self) -> int | None:
        """Wait for the next shard and return its number, or return None when all shards are finished.

        Raises:
            UsageError: If another worker opened a lease with this name and a different source.
            ShardsFailed: If all shards are finished, and some have failed too often.
            Left: If this worker was asked to leave.
        """
        requested_at = time.monotonic()
        with self._cv:
            while not self._session.leave_reason:
                number = self._queue.begin(time.monotonic())
                if number is not None:
                    return number
                if self._final_grant is not None:
                    _check_final_grant(self._final_grant)
                    return None
                self._publish(self._queue.report(time.monotonic(), idle=True))
                self._cv.wait(_POLL_SECONDS)
                if time.monotonic() - requested_at > _REQUEST_TIMEOUT:
                    requested_at = time.monotonic()
                    self._queue.request_again()
                    self._bus.post(self._context.job, self._opened)
        raise Left(self._session.leave_reason)

    def finish(self, value: bytes | None, failure: str) -> None:
        """Finish the current shard, with its serialized result or the reason for its failure."""
        with self._cv:
            token, number = self._queue.finish(time.monotonic(), failure)
            if value is not None:
                self._results.append(ShardResult(number=number, token=token, value=value))
            batch_is_full = sum(len(result.value) for result in self._results) > _RESULT_BATCH_BYTES
            self._publish(self._queue.report(time.monotonic(), flush=batch_is_full))

    def close(self) -> None:
        """End the iteration over the lease.

        Unfinished shards are released to other workers shortly afterwards.
        """
        self._session.open_leases -= 1
        self._session.return_shards = self.leave
        with self._cv:
            self._closed_at = time.monotonic()
            # Later failures of the script must not be attributed to a shard.
            if self._final_grant is not None:
                self._bus.post(self._context.job, msgspec.structs.replace(self._opened, over=True))
            self._publish(self._queue.report(time.monotonic(), flush=True))
        # Other workers repeat the shards whose reports are not stored in time.
        with contextlib.suppress(ControlPlaneUnreachable):
            self._bus.call(lambda _bus: self._subscription.stop(), _FLUSH_TIMEOUT)
            self._bus.call(lambda bus: bus.flush(_FLUSH_TIMEOUT), _FLUSH_TIMEOUT)

    def leave(self) -> None:
        """Release this worker's unfinished shards, so that other workers can process them.

        This is idempotent.
        """
        with self._cv:
            if not self._left:
                self._left = True
                self._stop_timer()
                self._publish(Report(), left=True)

    def _publish(self, report: Report | None, *, left: bool = False) -> None:
        if report is None:
            return
        context = self._context
        lease = self._opened.lease
        sender = {
            "run": context.run,
            "lease": lease,
            "worker": context.worker,
            "incarnation": context.incarnation,
        }
        results = tuple(self._results)
        self._results = []
        if results:
            self._bus.post(context.job, ResultsPublished(results=results, **sender))  # type: ignore[arg-type]
        event = ShardsReported(
            results=len(results), left=left, **sender, **msgspec.structs.asdict(report)
        )  # type: ignore[arg-type]
        self._bus.post(context.job, event)

    def _tick(self) -> None:
        """Periodically report progress on leased shards, and release unfinished ones after the iteration ends.

        The shards are returned after a delay. If the script has raised an exception, its failure
        report must arrive first, so that the failure is attributed to the shard.
        """
        with self._cv:
            if self._closed_at is None:
                self._publish(self._queue.report(time.monotonic()))
            elif time.monotonic() - self._closed_at > REPORT_INTERVAL:
                self.leave()

    def _on_event(self, received: Received) -> None:
        event = received.event
        context = self._context
        if not isinstance(event, LeaseGranted) or event.run != context.run:
            return
        for grant in event.grants:
            if (grant.lease, grant.worker, grant.incarnation) == (
                self._opened.lease,
                context.worker,
                context.incarnation,
            ):
                with self._cv:
                    if grant.shards:
                        self._queue.add(event.token, grant.shards)
                    else:
                        self._final_grant = grant
                    self._cv.notify()


def _check_final_grant(last: Grant) -> None:
    """Raise an error if the lease was rejected or if any of its shards exceeded the retry limit."""
    if last.refused:
        raise UsageError(
            f"lease {last.lease!r} was opened with a different source: {last.refused}",
            hint=(
                "use a different lease name for each source, and sort sources whose order can "
                "vary, such as directory listings"
            ),
        )
    _raise_if_failed(
        last.lease, {failed.number: failed.reason for failed in last.failed}, last.failed_count
    )


_RETRY_HINT = (
    "run the same command with the same --job to retry only the failed shards; `reknit shards "
    "show` lists them"
)


def _raise_if_failed(
    lease: str, failed: Mapping[int, str], count: int, hint: str = _RETRY_HINT
) -> None:
    """Raise ``ShardsFailed`` if ``count`` is not 0.

    ``failed`` has the reasons for some of those shards.
    """
    if count:
        named = [f"shard {number}: {why}" for number, why in failed.items()][:_MAX_LISTED_SHARDS]
        raise ShardsFailed(
            f"{format_count(count, 'shard')} of lease {lease!r} exceeded the retry limit; all "
            "other shards are done: " + "; ".join([*named, "…"] if count > len(named) else named),
            hint=hint,
        )


class LeaseSession:
    """The session of a process that uses leases but has not joined the ring.

    ``reknit.join()`` replaces it.
    """

    has_ring = False

    def __init__(self, context: WorkerContext) -> None:
        self.context = context
        self.leave_reason = ""
        self.open_leases = 0
        self.return_shards: Callable[[], None] | None = None
        self.bus = BusThread(context.endpoint, context.worker)
        self.bus.start(timeout=BROKER_TIMEOUT)

    def report_failure(self, error: BaseException) -> None:
        """Publish an event that reports an exception raised by the script."""
        context = self.context
        self.bus.post(
            context.job, failure(error, worker=context.worker, incarnation=context.incarnation)
        )

    def drain(self, reason: str) -> None:
        """Make this worker leave the job after its current shard.

        This can be called from a signal handler.
        """
        self.leave_reason = reason or "the worker was drained"
        if not self.open_leases:
            raise Left(self.leave_reason)
