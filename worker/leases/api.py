"""Implements ``reknit.lease``, which distributes the shards of a source to the free workers.

Importing this module does not import torch.
"""

from __future__ import annotations

import contextlib
import importlib
import math
import random
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import Any

import msgspec
import xxhash

from reknit._utils.errors import StateError, UsageError
from reknit._utils.formatting import format_bytes
from reknit.config.child_process_env import find_worker_context
from reknit.events import LeaseLoopChanged
from reknit.events.subjects import valid_name
from reknit.job.leases.inputs import ITEMS, SAMPLE
from reknit.worker.process import current_session

from .client import LeaseClient, LocalQueue, read_results

# A result is stored in the event log.
_MAX_RESULT_BYTES = 4 * 1024 * 1024
# The rows are sampled, because an array can be a mapped file that is larger than memory.
_MAX_COMPARED_ROWS = 1024
_SAMPLED_ITEMS = 8
# The item types that are compared by value to check that all workers have the same data source.
_PLAIN_TYPES = (str, int, float, bytes, PurePath)

_open_leases: set[str] = set()  # The names of the leases that this process is iterating over.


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
        self.number: int = number
        self.epoch: int = epoch
        self.indices: range = indices
        self.result: Any = None
        self.failure: str = ""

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
        self._positions: Sequence[int] = range(self._shards_per_epoch)  # In order of priority.
        if priority is not None:
            self._positions = sorted(self._positions, key=lambda at: -priority(self._shard(at)))
        self._local = LocalQueue(name, len(self), tries)

    def __len__(self) -> int:
        """Return the number of shards in all epochs."""
        return self._shards_per_epoch * self._epochs

    def __iter__(self) -> Iterator[Shard]:
        """Yield shards until the workers have finished all of them.

        Requesting a shard finishes the previous one.

        Raises:
            ShardsFailed: At the end, if any shard has failed too often.
            UsageError: If ``reknit run`` has no ``--ring`` flag, or if another worker opened a
                lease with this name and a different source or different code.
            StateError: If a result is not serializable or is too large.
        """
        current_session.require_ring_mode("reknit.lease()")
        return self._shards()

    def results(self) -> list[Any]:
        """Return the results of all shards in source order, epoch by epoch.

        Any worker can call this.

        The entry is None for a shard that has no result or that failed too often.

        Raises:
            UsageError: If some shards are not finished yet.
        """
        results, finished = self._local.results, self._local.finished
        if context := find_worker_context():
            results, finished = read_results(context, self.name, len(self))
        if finished < len(self):
            message = f"{len(self) - finished} shards of lease {self.name!r} are not done yet"
            raise UsageError(message, hint="read the results after the loop over the shards")
        values = [None] * len(self)
        for number, data in results.items():
            index = number % self._shards_per_epoch
            values[number - index + self._positions[index]] = _codec().from_bytes(data)
        return values

    def _shards(self) -> Iterator[Shard]:
        if self.name in _open_leases:
            raise StateError(
                "this process is already iterating over the work items of "
                f"reknit.lease({self.name!r})"
            )
        with self._open_queue() as queue:
            _open_leases.add(self.name)
            try:
                while (number := queue.take()) is not None:
                    shard = self._shard(number)
                    yield shard
                    shard.closed = True
                    queue.finish(_serialize_result(shard), shard.failure)
            finally:
                _open_leases.discard(self.name)

    def _open_queue(self) -> contextlib.AbstractContextManager[LocalQueue | LeaseClient]:
        context = find_worker_context()
        if context is None:
            return contextlib.nullcontext(self._local)
        digest = _digest(self._source, self._positions)
        is_hashed = digest != _order_digest(self._positions)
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
            source=digest,
            code={} if is_hashed else _sample(self._source),
            tries=self._tries,
        )
        return contextlib.closing(LeaseClient(context, opened))

    def _shard(self, number: int) -> Shard:
        epoch, index = divmod(number, self._shards_per_epoch)
        first = self._positions[index] * self._shard_size
        indices = range(first, min(first + self._shard_size, len(self._source)))
        return Shard([self._source[index] for index in indices], number, epoch, indices)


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
    result is kept. A resumed run processes only the unfinished shards, and needs
    ``--resume latest`` if the code, the weights or a dataset have changed.
    Without a launcher, this process handles all shards.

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
    sample = source[0] if isinstance(source, list | tuple) else source
    if type(sample).__module__ in {"numpy", "torch"}:
        # The import is deferred, so that a script without arrays does not load torch.
        content = importlib.import_module("reknit.worker.state.tensors.content_digest")
        stride = math.ceil(len(source) / _MAX_COMPARED_ROWS)
        source = [content.digest(source[row]) for row in range(0, len(source), stride)]
    of_order = _order_digest(order)
    if isinstance(source, list | tuple | range):
        with contextlib.suppress(TypeError):
            digest = xxhash.xxh3_64()
            for item in source:
                digest.update(f"{_canonical_text(item)}\n".encode(errors="surrogatepass"))
            return digest.hexdigest() + of_order
    return of_order


def _order_digest(order: Sequence[int]) -> str:
    # The order remains a range unless the lease has priorities.
    return "" if isinstance(order, range) else xxhash.xxh3_64_hexdigest(repr(order).encode())


def _sample(source: Any) -> dict[str, str]:
    """Describe a few items of a dataset, except for what differs each time that they are loaded."""
    if "torch" in sys.modules:
        samples = importlib.import_module("reknit.worker.state.checks.input_samples")
        return {SAMPLE: msgspec.json.encode(samples.sample_data(source, 0.0)).decode()}
    indices = range(len(source) - 1, -1, -math.ceil(len(source) / _SAMPLED_ITEMS))
    generator = random.getstate()
    try:
        first, second = ([_canonical_text(source[index]) for index in indices] for _ in range(2))
    except Exception:  # noqa: BLE001 - The shard with a bad item reports it.
        return {}
    finally:
        random.setstate(generator)
    return {ITEMS: xxhash.xxh3_64_hexdigest(ascii(first).encode())} if first == second else {}


def _canonical_text(item: Any) -> str:
    """Describe a plain item regardless of the order of its keys, which can vary among processes."""
    if type(item) is dict:
        return "{" + ", ".join(sorted(map(_canonical_text, item.items()))) + "}"
    if type(item) in (list, tuple):
        return "[" + ", ".join(map(_canonical_text, item)) + "]"
    if item is None or isinstance(item, _PLAIN_TYPES):
        return repr(item)
    raise TypeError("the item cannot be compared by value")


def _codec() -> Any:
    # The import is deferred, so that a script without results does not load torch.
    return importlib.import_module("reknit.worker.leases.value_bytes")


def _serialize_result(shard: Shard) -> bytes | None:
    if shard.failure or shard.result is None:
        return None

    data: bytes = _codec().to_bytes(shard.result, f"the result of shard {shard.number}")
    if len(data) > _MAX_RESULT_BYTES:
        raise StateError(
            f"the result of shard {shard.number} is {format_bytes(len(data))}, but the limit is "
            f"{format_bytes(_MAX_RESULT_BYTES)}",
            hint="write the result to a file and return its path, or use smaller shards",
        )
    return data
