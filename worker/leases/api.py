"""Implements ``reknit.lease``, which distributes the shards of a source to the free workers.

Importing this module does not import torch.
"""

from __future__ import annotations

import collections
import importlib
import math
import os
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PurePath
from typing import Any

import xxhash

from reknit._utils.errors import StateError, UsageError
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import (
    LeaseLoopChanged,
)
from reknit.events.subjects import valid_name
from reknit.job.leases.results import RESULT_AREAS, results_of
from reknit.worker.process import current_session, script_snapshot, sigterm
from reknit.worker.process.preloading import recorder

from .client import LeaseClient, LeaseSession, raise_if_failed

# A result is stored in the event log.
_MAX_RESULT_BYTES = 4 * 1024 * 1024
# In seconds.
_RESULTS_TIMEOUT = 600.0
# The rows are sampled, because an array can be a mapped file that is larger than memory.
_MAX_COMPARED_ROWS = 1024
# The item types that are compared by value to check that all workers have the same data source.
_PLAIN_TYPES = (str, int, float, bytes, PurePath)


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

    The *position* of a shard is its index in source order. Its *number* is its index in the order
    of distribution, which follows the priorities and continues across epochs.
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
        self._shard_size = size
        self._epochs = epochs
        self._tries = tries
        self._shards_per_epoch = math.ceil(len(source) / size)
        self._positions_by_priority: Sequence[int] = range(self._shards_per_epoch)
        if priority is not None:
            priorities = [
                priority(self._items(position)) for position in self._positions_by_priority
            ]
            self._positions_by_priority = sorted(
                self._positions_by_priority, key=lambda position: -priorities[position]
            )
        # Results and finished shards are stored here only without a launcher.
        self._local_results: dict[int, bytes] = {}
        self._local_finished_shards: set[int] = set()
        self._local_failed_shards: dict[int, str] = {}
        self._has_finished_local_pass = False

    def __len__(self) -> int:
        """Return the number of shards in all epochs."""
        return self._shards_per_epoch * self._epochs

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
            finished_count = len(self._local_finished_shards)
        else:
            results, finished_count = self._published_results(from_env(WORKER, WorkerContext))
        if finished_count < len(self):
            message = f"{len(self) - finished_count} shards of lease {self.name!r} are not done yet"
            raise UsageError(message, hint="read the results after the loop over the shards")

        values = {number: _codec().from_bytes(data) for number, data in results.items()}
        numbers_in_epoch = _invert(self._positions_by_priority)
        return [
            values.get(epoch * self._shards_per_epoch + number_in_epoch)
            for epoch in range(self._epochs)
            for number_in_epoch in numbers_in_epoch
        ]

    def _published_results(self, context: WorkerContext) -> tuple[dict[int, bytes], int]:
        """Read the results by shard number and the count of finished shards from the event log."""
        bus = _get_or_start_session(context).bus
        assert bus is not None
        log = bus.call(
            lambda bus: bus.backlog(job=context.job, areas=RESULT_AREAS, timeout=_RESULTS_TIMEOUT),
            _RESULTS_TIMEOUT,
        )
        return results_of(log, self.name)

    def _leased_shards(self, context: WorkerContext) -> Iterator[Shard]:
        """Yield the shards that the shards service grants to this worker, and report each one."""
        session = _get_or_start_session(context)
        if self.name in _open_leases:
            raise StateError(
                "this process is already iterating over the work items of "
                f"reknit.lease({self.name!r})"
            )

        key = (context.job, context.run, self.name)
        if key in _finished_leases:
            raise self._repeated_pass_error()
        if context.sources:  # Workers that start later must run the same sources.
            script_snapshot.save_loaded(Path(context.sources))

        # The script has finished its imports, so the agent can now prepare standby processes.
        recorder.finish()
        opened = LeaseLoopChanged(
            worker=context.worker,
            incarnation=context.incarnation,
            node=context.node,
            run=context.run,
            lease=self.name,
            shards=self._shards_per_epoch,
            epochs=self._epochs,
            size=self._shard_size,
            items=len(self._source),
            source=_digest(self._source, self._positions_by_priority),
            tries=self._tries,
        )
        _open_leases.add(self.name)
        client = LeaseClient(session, context, opened)
        try:
            while (number := client.take()) is not None:
                shard = self._shard(number)
                yield shard
                shard.closed = True
                result = None if shard.failure else _serialize_result(shard)
                client.finish(result, shard.failure)
            _finished_leases.add(key)
        finally:
            _open_leases.discard(self.name)
            client.close()

    def _local_shards(self) -> Iterator[Shard]:
        """Yield all shards in this process, which runs without a launcher."""
        if self._has_finished_local_pass:
            raise self._repeated_pass_error()

        waiting = collections.deque(
            number for number in range(len(self)) if number not in self._local_finished_shards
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
                self._local_failed_shards[shard.number] = shard.failure
            elif (result := _serialize_result(shard)) is not None:
                self._local_results[shard.number] = result
            self._local_finished_shards.add(shard.number)

        raise_if_failed(
            self.name,
            self._local_failed_shards,
            len(self._local_failed_shards),
            "catch ShardsFailed to continue without the failed shards",
        )
        self._has_finished_local_pass = True

    def _repeated_pass_error(self) -> UsageError:
        return UsageError(
            f"this process has already iterated over reknit.lease({self.name!r}), "
            "and a name can be used only once per run",
            hint=f"use a different name for each pass: reknit.lease(f'{self.name}-{{epoch}}', …)",
        )

    def _items(self, position: int) -> list[Any]:
        return [self._source[index] for index in self._indices(position)]

    def _indices(self, position: int) -> range:
        return range(
            position * self._shard_size, min((position + 1) * self._shard_size, len(self._source))
        )

    def _shard(self, number: int) -> Shard:
        epoch, number_in_epoch = divmod(number, self._shards_per_epoch)
        position = self._positions_by_priority[number_in_epoch]
        return Shard(self._items(position), number, epoch, self._indices(position))


# The names of the leases that this process is iterating over.
_open_leases: set[str] = set()
# The job, run and name of each lease that this process has finished.
_finished_leases: set[tuple[str, str, str]] = set()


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


def _invert(permutation: Sequence[int]) -> list[int]:
    """Return the index of each value in a permutation: [2, 0, 1] gives [1, 2, 0]."""
    return sorted(range(len(permutation)), key=permutation.__getitem__)


def _get_or_start_session(context: WorkerContext) -> current_session.ActiveSession:
    """Return this process's session, and connect to the broker if it has none.

    Raises:
        SystemExit: If the worker was asked to leave before it had a session.
    """
    current = current_session.current()
    if current is not None and current.bus is not None:
        return current
    # The script may have replaced the SIGTERM handler through which the agent drains this worker.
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

    is_indexed = hasattr(source, "__len__") and hasattr(source, "__getitem__")
    is_keyed = isinstance(source, Mapping) or hasattr(source, "iloc")  # `iloc` identifies pandas.
    if is_keyed or not is_indexed:
        kind = type(source).__name__
        raise UsageError(
            f"the source of lease {name!r} must support integer indices, got a {kind}", hint=hint
        )
    if not len(source):
        raise UsageError(
            f"the source of lease {name!r} is empty", hint="check the path of the data"
        )


def _digest(source: Any, order: Sequence[int]) -> str:
    """Return a digest of a source's items and shard order, or "" if neither can be compared."""
    if _has_array_items(source):
        # The import is deferred, so that a script without arrays does not load torch.
        content = importlib.import_module("reknit.worker.state.tensors.content_digest")
        stride = math.ceil(len(source) / _MAX_COMPARED_ROWS)
        source = [content.digest(source[row]) for row in range(0, len(source), stride)]

    is_comparable = isinstance(source, list | tuple | range) and all(map(_is_plain, source))
    # The order remains a range unless the lease has priorities.
    has_custom_order = not isinstance(order, range)
    if not (is_comparable or has_custom_order):
        return ""

    digest = xxhash.xxh3_64()
    if is_comparable:
        for item in source:
            digest.update(f"{_canonical_text(item)}\n".encode(errors="surrogatepass"))
    if has_custom_order:
        digest.update(repr(order).encode())
    return digest.hexdigest()


def _canonical_text(item: Any) -> str:
    """Describe a plain item regardless of the order of its keys, which can vary among processes."""
    if type(item) is dict:
        pairs = sorted(map(_canonical_text, item.items()))
        return "{" + ", ".join(pairs) + "}"
    if type(item) in (list, tuple):
        return "[" + ", ".join(map(_canonical_text, item)) + "]"
    return repr(item)


def _has_array_items(source: Any) -> bool:
    if _is_array(source):
        return True
    return isinstance(source, list | tuple) and _is_array(source[0])


def _is_array(value: Any) -> bool:
    return type(value).__module__ in {"numpy", "torch"}


def _is_plain(item: Any) -> bool:
    if type(item) is dict:
        return all(_is_plain(part) for pair in item.items() for part in pair)
    if type(item) in (list, tuple):
        return all(map(_is_plain, item))
    return item is None or isinstance(item, _PLAIN_TYPES)


def _codec() -> Any:
    # The import is deferred, so that a script without results does not load torch.
    return importlib.import_module("reknit.worker.leases.value_bytes")


def _serialize_result(shard: Shard) -> bytes | None:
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
