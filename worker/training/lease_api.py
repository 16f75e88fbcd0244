"""`reknit.lease`: shards of some source, taken by whichever worker is free; no ring, no order, each done once."""

from __future__ import annotations

import collections
import importlib
import os
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import Any

import xxhash

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import WorkerLeasing
from reknit.events.subjects import valid_name
from reknit.leases.state import READ, results_of
from reknit.runtime.errors import StateError, UsageError
from reknit.worker.process import mode, packages_to_preload, sigterm

from . import current_session
from .lease_loop import LeasedShards, raise_if_failed
from .session_without_ring import LeaseSession

_LARGEST = 4 * 1024 * 1024  # bytes of one result: it goes through the job's log
_READING = 600.0  # seconds that reading all results may take
_ROWS = 1024  # of an array that the workers compare, from all over it: it may be a file that is larger than the memory
_COMPARED = (str, int, float, bytes, PurePath)
"""Items of which the workers compare each one."""


class Shard(list[Any]):
    """Some items of the source, as a list, to be worked on by one worker."""

    over = False  # the next one was asked for

    def __init__(self, items: Sequence[Any], number: int, epoch: int, indices: range) -> None:
        super().__init__(items)
        self.number = number  # of the shard in the whole lease, in the order in which they are given out
        self.epoch = epoch
        self.indices = indices  # where its items are in the source
        self.result: Any = None  # what the script makes of it: kept once, whoever computes it twice
        self.failure = ""  # see `fail`

    def __setattr__(self, name: str, value: Any) -> None:
        if self.over and name in {"result", "failure"}:
            raise UsageError(
                f"shard {self.number} counts as done since the next one was asked for, and its {name} comes too late",
                hint="finish each shard in the loop: no list(lease), and a pool only for the items of one shard",
            )
        super().__setattr__(name, value)

    def fail(self, reason: object) -> None:
        """It cannot be done, now: another worker tries it later, and after so many tries it is set aside."""
        self.failure = str(reason) or type(reason).__name__


class Lease:
    """The shards of a source, each for one worker; made by `reknit.lease`, gone through once."""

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
            raise UsageError(f"lease {name!r}: size, epochs and tries are at least 1")
        self._source, self._size, self._epochs, self._tries = source, size, epochs, tries
        self._count = -(-len(source) // size)
        self._order: Sequence[int] = range(self._count)  # places of the shards in the source, the first one first
        if priority is not None:
            worth = [priority(self._items(place)) for place in self._order]
            self._order = sorted(self._order, key=lambda place: -worth[place])
        self._alone: dict[int, bytes] = {}  # results of what was done here without a launcher
        self._settled: set[int] = set()  # all that was done or set aside here

    def __len__(self) -> int:
        """Return how many shards there are, of all epochs."""
        return self._count * self._epochs

    def __iter__(self) -> Iterator[Shard]:
        """Yield shards until all are done, by whomever; one counts as done when the next is asked for.

        Raises:
            ShardsFailed: at the end, if some were set aside.
            UsageError: another worker has opened a lease of this name with another source.
            StateError: a result cannot travel.
        """
        mode.select_ring("called reknit.lease()")
        if not os.environ.get(WORKER):
            return self._all_here()
        return self._shared(from_env(WORKER, WorkerContext))

    def results(self) -> list[Any]:
        """Return what the script made of the shards, in the order of the source, epoch after epoch; any worker may ask.

        None stands for a shard without a result, and for one that was set aside.

        Raises:
            UsageError: not all of them are done yet.
        """
        if not os.environ.get(WORKER):
            found, settled = self._alone, len(self._settled)
        else:
            context = from_env(WORKER, WorkerContext)
            bus = _session(context).bus
            assert bus is not None
            log = bus.call(lambda bus: bus.backlog(job=context.job, areas=READ, deadline=_READING), _READING)
            found, settled = results_of(log, self.name)
        if settled < len(self):
            what = f"{len(self) - settled} shards of lease {self.name!r} are not done yet"
            raise UsageError(what, hint="ask after the loop over them")
        values = {number: _codec().from_bytes(data) for number, data in found.items()}
        ranks = sorted(range(self._count), key=self._order.__getitem__)
        return [values.get(epoch * self._count + rank) for epoch in range(self._epochs) for rank in ranks]

    # -------------------------------------------------------------------------------------------------------- parts

    def _shared(self, context: WorkerContext) -> Iterator[Shard]:
        session = _session(context)
        if self.name in _open:
            raise StateError(f"this process goes through lease {self.name!r} already")
        me = (context.job, context.run, self.name)
        if me in _over:
            raise UsageError(
                f"this process has gone through lease {self.name!r}, and each name is done once a run",
                hint=f"give each pass a name of its own: reknit.lease(f'{self.name}-{{epoch}}', …)",
            )
        if context.sources:  # whoever comes later runs the same script
            packages_to_preload.keep_with_script(context.sources)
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
        _open.add(self.name)
        shards = LeasedShards(session, context, opened)
        try:
            while (number := shards.take()) is not None:
                shard = self._shard(number)
                yield shard
                shard.over = True
                shards.finish(None if shard.failure else _result(shard), shard.failure)
            _over.add(me)
        finally:
            _open.discard(self.name)
            shards.close()

    def _all_here(self) -> Iterator[Shard]:
        """Without a launcher this worker does all of them."""
        waiting = collections.deque(number for number in range(len(self)) if number not in self._settled)
        failures: dict[int, list[str]] = {}
        while waiting:
            shard = self._shard(waiting.popleft())
            yield shard
            shard.over = True
            if shard.failure:
                reasons = failures.setdefault(shard.number, [])
                reasons.append(shard.failure)
                if len(reasons) < self._tries:
                    waiting.append(shard.number)
                    continue
            elif (result := _result(shard)) is not None:
                self._alone[shard.number] = result
            self._settled.add(shard.number)
        lost = {number: reasons[-1] for number, reasons in failures.items() if len(reasons) >= self._tries}
        raise_if_failed(self.name, lost, len(lost), "catch ShardsFailed to go on without them")

    def _items(self, place: int) -> list[Any]:
        return [self._source[i] for i in self._indices(place)]

    def _indices(self, place: int) -> range:
        return range(place * self._size, min((place + 1) * self._size, len(self._source)))

    def _shard(self, number: int) -> Shard:
        epoch, rank = divmod(number, self._count)
        place = self._order[rank]
        return Shard(self._items(place), number, epoch, self._indices(place))


_open: set[str] = set()
"""Leases that this process goes through."""
_over: set[tuple[str, str, str]] = set()
"""Job, run and name of those that it has gone through to their end."""


def lease(
    name: str,
    source: Any,
    *,
    size: int = 1,
    epochs: int = 1,
    tries: int = 3,
    priority: Callable[[list[Any]], float] | None = None,
) -> Lease:
    """Share work out among all workers, without a ring: evaluation, inference, preprocessing, embedding a corpus.

        for shard in reknit.lease("embed", files, size=8):
            shard.result = embed(shard)             # a shard is the list of its items

    Each worker takes shards as it comes through them. Those of a worker that dies are given to others at once; what it
    had done is kept. So a shard may be worked on twice, and its result is kept once. In a run that goes on after an
    interruption only what is not done yet is done. Without a launcher this process does all of it.

    Args:
        name: of this work in the job; each name is done once a run.
        source: what has a length and is indexed by numbers: a list, an array, a dataset. Equal on all workers.
        size: items a shard.
        epochs: how often each item is done.
        tries: failures after which a shard is set aside: the script raised or crashed with it, or called `shard.fail`.
        priority: the items of a shard -> a number; those with the highest are done first. Else in the source's order.

    Raises:
        UsageError: the source is empty, or has no length; a number is below 1.
    """
    return Lease(name, source, size=size, epochs=epochs, tries=tries, priority=priority)


def _session(context: WorkerContext) -> current_session.Live:
    now = current_session.current()
    if now is not None and now.bus is not None:
        return now
    sigterm.keep()
    if current_session.was_asked_to_leave():
        raise SystemExit(128 + signal.SIGTERM)
    session = LeaseSession(context)
    current_session.become(session)
    return session


def _check_source(name: str, source: Any) -> None:
    hint = "give a list: sorted(folder.glob('*.txt')), list(dataset)"
    if isinstance(source, str | bytes | PurePath):
        raise UsageError(f"the source of lease {name!r} is one {type(source).__name__}, not a list of them", hint=hint)
    indexed = hasattr(source, "__len__") and hasattr(source, "__getitem__")
    if not indexed or isinstance(source, Mapping) or hasattr(source, "iloc"):
        kind = type(source).__name__
        raise UsageError(f"the source of lease {name!r} is a {kind}, which is not indexed by 0, 1, 2, …", hint=hint)
    if not len(source):
        raise UsageError(f"the source of lease {name!r} is empty: there is nothing to do", hint="is the path right?")


def _digest(source: Any, order: Sequence[int]) -> str:
    """Digest of the items, if they are plain enough to compare, and of an order of the shards; "" of neither."""
    if _is_array(source) or (isinstance(source, list | tuple) and _is_array(source[0])):
        content = importlib.import_module("reknit.worker.data.content_digest")  # by name: see `_codec`
        source = [content.digest(source[i]) for i in range(0, len(source), -(-len(source) // _ROWS))]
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
    return item is None or isinstance(item, _COMPARED) or (type(item) in (list, tuple) and all(map(_is_plain, item)))


def _codec() -> Any:
    # by name: whoever gives no results need not load torch
    return importlib.import_module("reknit.worker.state.value_bytes")


def _result(shard: Shard) -> bytes | None:
    if shard.result is None:
        return None
    data: bytes = _codec().to_bytes(shard.result, f"the result of shard {shard.number}")
    if len(data) > _LARGEST:
        raise StateError(
            f"the result of shard {shard.number} has {len(data) / 2**20:.1f} MiB, of {_LARGEST // 2**20} at most",
            hint="write it to a file and let its path be the result, or make the shards smaller",
        )
    return data
