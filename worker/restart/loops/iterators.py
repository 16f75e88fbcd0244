"""Iterators that resume the loaders that prefetch: those with workers, and those of Accelerate.

When a step ends, such a loader has already loaded later batches, with generator states that the
snapshot would not otherwise contain. To resume one, restore the generators to the start of the
epoch, create the iterator, skip the consumed batches, and restore the generators to the snapshot.
"""

from __future__ import annotations

import collections
import dataclasses
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice, takewhile
from typing import Any, NotRequired, TypedDict
from weakref import WeakKeyDictionary, WeakSet

import numpy as np
import torch
from msgspec import msgpack
from torch.utils.data import DataLoader, get_worker_info

from reknit._compat.torch_features import LOADER_ITERATOR
from reknit._compat.torch_internals import persistent_iterator, set_persistent_iterator
from reknit.worker.restart.checks.step_digests import of_value
from reknit.worker.state.items import random_state
from reknit.worker.state.items.random_state import RandomState
from reknit.worker.state.loaders import (
    END,
    index_sampler,
    is_dispatched,
    is_plain_indexed_loader,
    length,
    live_loaders,
    reading_from,
    with_sampler,
)

_PROGRESS_SECONDS = 10.0
_OUTSIDE = " outside"  # Ends the key of workers that no loop uses.
_AMBIGUOUS = (
    "two loaders with persistent workers have the same dataset type, length, batch size and "
    "number of workers, so a resume in another loop cannot tell them apart; set "
    "persistent_workers=False"
)
_UNTRACKED = (
    "its persistent workers are also used outside the loop; use a separate loader there, or set "
    "persistent_workers=False"
)
_LOST_DRAWS = (
    "a persistent worker of a DataLoader raised an exception while it loaded or prefetched a "
    "batch, so its random state was not saved; fix the failing sample, or set "
    "persistent_workers=False"
)

Observe = Callable[[Iterator[Any]], Iterator[Any]]
"""Wraps the iterator of a sampler, to record the order of its indices."""


def advance(iterator: Iterator[Any], count: int) -> None:
    """Discard the next ``count`` items of an iterator."""
    collections.deque(islice(iterator, count), maxlen=0)


def discard(
    iterator: Iterator[Any],
    count: int,
    report: Callable[[str], None],
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Replay ``count`` items with progress reports, since that can take as long as training did."""
    if not count:
        return
    report(f"loading and discarding the {count} items that were consumed")
    started = reported = clock()
    for done, _ in enumerate(islice(iterator, count), 1):
        now = clock()
        if now - reported >= _PROGRESS_SECONDS:
            reported = now
            remaining_seconds = (now - started) / done * (count - done)
            report(f"discarded {done} of {count} items; about {remaining_seconds:.0f} s remain")


def _save_generators() -> bytes:
    return msgpack.encode(random_state.capture(None))


def _restore_generators(saved: bytes | None) -> None:
    if saved:
        random_state.restore(msgpack.decode(saved, type=RandomState), None)


class LoaderState(TypedDict):
    """The state of a :class:`LoaderIterator` at the start of a round."""

    start: int  # The first batch of the round.
    workers: list[bytes | None]  # Each worker's generators, or `None` to keep the seed from torch.
    indices: list[Any]  # What the sampler has yielded since then, including prefetched batches.
    seed_source: bytes | None  # The generator that seeded the workers, if an earlier epoch did.
    has_lost_draws: NotRequired[bool]  # Whether `workers` omits the draws of a failed batch.


def fresh_state(loader: DataLoader[Any], index: int) -> LoaderState:
    """Return a state from which newly seeded workers can load the batch ``index``."""
    count = loader.num_workers
    start = index - index % count
    return LoaderState(start=start, workers=[None] * count, indices=[], seed_source=None)


class LoaderIterator(Iterator[Any]):
    """Yields the same batches as ``iter(loader)``, for a map-style dataset with workers.

    Each batch arrives with the generator states of its worker. Batch ``i`` is always loaded by
    worker ``i % num_workers``, so every ``num_workers`` batches form a *round*. A resume restores
    the workers to the start of the current round, and loads only that round again. For example, if
    4 workers had delivered the batches 0 to 9, the resumed iterator starts at ``position`` 8.

    With persistent workers, one instance serves all epochs. The class depends on the order of
    events in ``iter(loader)``, of which their later epochs run only the last:

    1. torch calls ``iter()`` on the sampler, which records the loader's generator as *seed source*.
    2. It draws the base seed of the workers from that generator, and starts them.
    3. It calls ``iter()`` on the sampler again, and prefetches the first batches.
    """

    def __init__(
        self, loader: DataLoader[Any], saved: LoaderState | None, observe: Observe | None
    ) -> None:
        saved = saved or fresh_state(loader, 0)
        generator = loader.generator or torch.default_generator
        self.sampler = _RecordingSampler(index_sampler(loader), generator, saved["seed_source"])
        self._worker_states = list(saved["workers"])  # After the latest batch of each worker.
        self._failed_workers: set[int] = set()  # Those whose latest batch has raised an exception.
        self._draws: bool | None = None  # Whether loading changes the generators, once it is known.
        self._loader = with_sampler(
            loader,
            self.sampler,
            collate_fn=partial(_collate_with_generators, loader.collate_fn),
            worker_init_fn=partial(_initialize_worker, loader.worker_init_fn, saved["workers"]),
            persistent_workers=loader.persistent_workers,
            in_order=True,  # Otherwise, a position would not identify the consumed batches.
        )
        if saved["seed_source"]:
            # The sampler is still closed, so the workers get their original seed and load nothing.
            before = generator.get_state()
            generator.set_state(random_state.from_bytes(saved["seed_source"]))
            try:
                iter(self._loader)
            finally:
                generator.set_state(before)
        self._start_epoch(saved, observe)

    def _start_epoch(self, state: LoaderState, observe: Observe | None) -> None:
        self._round = state.copy()
        self.position = state["start"]
        self.sampler.open(state, observe)
        self.torch_iterator: Iterator[Any] = iter(self._loader)

    def __len__(self) -> int:
        return len(self.sampler.inner)

    def __next__(self) -> Any:
        try:
            received: Any = next(self.torch_iterator, END)
        except Exception:
            worker = self.position % len(self._worker_states)
            self._count_batch()
            self._failed_workers.add(worker)
            raise
        if received is END:
            raise StopIteration
        self._count_batch()
        batch, worker, generators = received
        if (previous := self._worker_states[worker]) is not None:
            self._draws = self._draws or generators != previous
        self._worker_states[worker] = generators
        self._failed_workers.discard(worker)
        return batch

    def _count_batch(self) -> None:
        # A round is dropped only when a batch of the next one arrives, because an enclosing loop
        # repeats its iteration, and must be able to load the latest batch again.
        count = len(self._worker_states)
        if self.position == self._round["start"] + count:
            self._round["start"] = self.position
            self._round["workers"] = list(self._worker_states)
            self._round["has_lost_draws"] = self._has_lost_draws()
            del self.sampler.round_indices[:count]
        self.position += 1

    def _has_lost_draws(self) -> bool:
        return bool(self._failed_workers) and self._draws is not False

    def next_epoch(self, observe: Observe | None = None) -> None:
        """Start another epoch with the same persistent workers."""
        self.finish_epoch()
        self._start_epoch(self.next_epoch_state(), observe)

    def finish_epoch(self) -> None:
        """Wait for the batches that were prefetched before a ``break``, to record their draws."""
        if self.sampler.epoch is None:
            return
        self.sampler.epoch = None
        requested = self._round["start"] + len(self.sampler.round_indices)
        for _ in range(self.position, requested):
            with suppress(Exception):  # A DataLoader also discards the errors of these batches.
                next(self)

    def state_dict(self) -> LoaderState:
        """Return the state at the start of the round that contains the latest batch."""
        # A resume draws the indices that cannot be saved from the sampler again, which is exact
        # unless the sampler shares a generator with the training steps.
        packed = map(_pack, self.sampler.round_indices)
        return {**self._round, "indices": list(takewhile(lambda index: index is not None, packed))}

    def next_epoch_state(self) -> LoaderState:
        """Return the state from which persistent workers start after :meth:`finish_epoch`."""
        return LoaderState(
            start=0,
            workers=list(self._worker_states),
            indices=[],
            seed_source=self.sampler.seed_source,
            has_lost_draws=self._has_lost_draws(),
        )


@dataclasses.dataclass
class _RecordingSampler:
    """Skips the first indices of a sampler, and remembers those of the current round.

    A sampler may draw each index from a global generator when the loader prefetches it. These draws
    cannot be repeated without the steps between them, so the saved indices take their place.
    """

    inner: Any
    generator: torch.Generator
    seed_source: bytes | None
    epoch: LoaderState | None = None  # `None` closes the sampler, so the loader stops prefetching.
    differs: bool = False  # Whether the inner sampler has disagreed with a saved index.

    def open(self, epoch: LoaderState, observe: Observe | None) -> None:
        self.epoch = epoch
        self._observe = observe
        self.round_indices: list[Any] = []

    def __iter__(self) -> Iterator[Any]:
        if self.epoch is None:
            return iter(())
        indices = iter(self.inner)
        if self.seed_source is None:
            self.seed_source = random_state.to_bytes(self.generator.get_state())
        return self._record(self._observe(indices) if self._observe else indices, self.epoch)

    def _record(self, indices: Iterator[Any], epoch: LoaderState) -> Iterator[Any]:
        # Not in `__iter__`, because a lazy sampler must draw after the loader has drawn its seed.
        for _ in range(epoch["start"]):
            next(indices, END)
        saved = map(_unpack, epoch["indices"])
        while self.epoch is not None:
            drawn = next(indices, END)
            index = next(saved, drawn)
            if index is END:
                return
            if index is not drawn and of_value(index) != of_value(drawn):
                self.differs = True
            self.round_indices.append(index)
            yield index


def _collate_with_generators(collate: Callable[[Any], Any], samples: Any) -> tuple[Any, int, bytes]:
    worker: Any = get_worker_info()
    return collate(samples), worker.id, _save_generators()  # `pin_memory` leaves bytes unchanged.


def _initialize_worker(
    original: Callable[[int], None] | None, states: list[bytes | None], worker: int
) -> None:
    if original is not None:
        original(worker)
    _restore_generators(states[worker])


def _pack(index: Any) -> Any:
    """Return the value to save for an index, or ``None`` if a snapshot cannot store it."""
    # A list of integers is encoded as a whole, so that a snapshot need not visit each sample.
    if type(index) is list and set(map(type, index)) == {int}:
        with suppress(OverflowError):
            return msgpack.encode(index)
    return index if _is_plain(index) else None


def _unpack(packed: Any) -> Any:
    return msgpack.decode(packed) if isinstance(packed, bytes) else packed


def _is_plain(index: Any) -> bool:
    if type(index) in (list, tuple):
        return all(map(_is_plain, index))
    if type(index) is np.ndarray:
        return index.dtype.kind in "iu"
    return type(index) in (int, float, str, torch.Tensor) or isinstance(index, np.integer)


@dataclasses.dataclass
class _PersistentWorkers:
    key: str
    is_used_outside: bool = False  # The script has started the current epoch with a plain loop.
    problem: str | None = None  # Why a snapshot in another loop has no exact state of the workers.


class WorkerLoaders:
    """Creates a :class:`LoaderIterator` for each epoch, or reuses one with persistent workers.

    Persistent workers keep their generators while other loops run, so every snapshot includes them.
    A loader is recognized after a restart by a *key*: its dataset's type and length, its batch
    size, its worker count, and its name if a Trainer has one for it.
    """

    def __init__(
        self,
        idle: dict[str, LoaderState],
        warn: Callable[[object, str], None],
        report_difference: Callable[[str], None],
    ) -> None:
        self._unclaimed = idle  # The saved workers that no loop has used since the restart.
        self._warn = warn
        self._report_difference = report_difference
        # The references are weak, because deleting a loader must stop its workers.
        self._running: WeakKeyDictionary[LoaderIterator, _PersistentWorkers] = WeakKeyDictionary()
        # Deleted loaders count too, since a restart cannot distinguish one from its replacement.
        self._num_loaders: collections.Counter[str] = collections.Counter()
        self._saved_keys = set(idle)
        self._watched: WeakSet[DataLoader[Any]] = WeakSet()

    def watch_unstarted_loaders(self) -> None:
        """Find the loaders whose persistent workers a script's training may start on its own.

        Such a loader, typically for validation, draws a seed only in its first epoch. A loader that
        the script creates later is created again after a restart, and draws its seed either way.
        """
        self._watched = WeakSet(
            one
            for one in live_loaders()
            if type(one).__iter__ is DataLoader.__iter__
            and vars(one).get("persistent_workers")
            and not LOADER_ITERATOR.problem()
            and persistent_iterator(one) is None
        )

    def restart_watched_loaders(self) -> None:
        """Start the watched workers that were running, so that their next epoch draws no seed."""
        was_running = [key for key in self._unclaimed if key.endswith(_OUTSIDE)]
        for loader in self._watched if was_running else ():
            key = _key(loader)
            is_missing = key + _OUTSIDE in was_running and persistent_iterator(loader) is None
            if is_missing and key not in self._unclaimed:  # A loop restores the latter's workers.
                generator = loader.generator or torch.default_generator
                before = generator.get_state()
                with random_state.preserved(None):
                    iter(loader)
                generator.set_state(before)
        for key in was_running:
            del self._unclaimed[key]

    def start_epoch(
        self,
        loader: DataLoader[Any],
        saved: LoaderState | None = None,
        observe: Observe | None = None,
        name: str = "",
    ) -> LoaderIterator | None:
        """Start or resume an epoch, or return ``None`` if the workers cannot be tracked."""
        if not loader.persistent_workers:
            return LoaderIterator(loader, saved, observe)
        if LOADER_ITERATOR.problem():
            self._warn(loader, f"{LOADER_ITERATOR.name} failed, so {LOADER_ITERATOR.without_it}")
            return None
        iterator = persistent_iterator(loader)
        if iterator is None or saved:
            return self._start_persistent_workers(loader, saved, observe, name)
        if not isinstance(iterator, LoaderIterator) or iterator not in self._running:
            self._warn(loader, _UNTRACKED)
            return None
        record = self._running[iterator]
        if record.problem:
            self._warn(loader, record.problem)
        record.is_used_outside = False
        iterator.next_epoch(observe)
        return iterator

    def start_evaluation(self, loader: DataLoader[Any], name: str) -> Iterator[Any]:
        """Start an epoch of a loader with persistent workers that no loop iterates over.

        Only its first epoch draws a seed from the global generator, so a restart must not draw one.
        """
        if LOADER_ITERATOR.problem():
            return iter(loader)
        running = persistent_iterator(loader)
        is_ours = isinstance(running, LoaderIterator) and running in self._running
        if is_plain_indexed_loader(loader) and (running is None or is_ours):
            tracked = self.start_epoch(loader, name=name)
            assert tracked is not None
            return tracked
        if running is None and name in self._unclaimed:
            with random_state.preserved(None):
                return iter(loader)
        self._unclaimed[name] = fresh_state(loader, 0)  # It records only that the workers have run.
        return iter(loader)

    def _start_persistent_workers(
        self, loader: DataLoader[Any], saved: LoaderState | None, observe: Observe | None, name: str
    ) -> LoaderIterator:
        key = _key(loader) + name
        if self._num_loaders[key] and key in self._saved_keys:
            self._warn(loader, _AMBIGUOUS)  # A resume could give it the earlier loader's state.
        self._num_loaders[key] += 1
        idle = self._unclaimed.pop(key, None)
        state = saved or idle
        if state and state.get("has_lost_draws"):
            self._report_difference(_LOST_DRAWS)
        iterator = LoaderIterator(loader, state, observe)
        record = self._running[iterator] = _PersistentWorkers(key)

        def next_epoch_outside() -> None:
            record.is_used_outside = True
            iterator.next_epoch()

        # A plain `for batch in loader` must continue with these workers, and must not draw a seed.
        set_persistent_iterator(loader, iterator, next_epoch_outside, iterator.torch_iterator)
        return iterator

    def drain_and_save_idle_workers(self, active: Collection[object]) -> dict[str, LoaderState]:
        """Wait for persistent workers that no ``active`` iterator uses, and return their states."""
        states = dict(self._unclaimed)  # A second restart still needs these states.
        for iterator, record in self._running.items():
            if iterator in active:
                continue
            if self._num_loaders[record.key] > 1:
                record.problem = _AMBIGUOUS
                continue
            if record.is_used_outside:
                record.problem = _UNTRACKED  # The script may still request the prefetched batches.
            else:
                iterator.finish_epoch()
            states[record.key] = iterator.next_epoch_state()
        self._saved_keys.update(states)
        for loader in self._watched:
            if not isinstance(persistent_iterator(loader), LoaderIterator | None):
                states[_key(loader) + _OUTSIDE] = fresh_state(loader, 0)
        return states


def _key(loader: DataLoader[Any]) -> str:
    data = loader.dataset
    return f"{type(data).__qualname__} {length(data)} {loader.batch_size} {loader.num_workers}"


class PrefetchState(TypedDict):
    """The saved state of an :class:`AccelerateIterator`."""

    epoch: int  # Accelerate derives the order of the samples from it.
    before_fetch: bytes | None  # The generators before this process loaded the prefetched batch.
    exhausted: bool  # The last batch has been returned, so none is prefetched.


class AccelerateIterator(Iterator[Any]):
    """Yields the same batches as a prepared loader, which stays one batch ahead of its source.

    The loader must run, because it moves each batch to the device and announces the last one. It
    reads from ``open_source(number_of_skipped_batches)`` instead of from its ``base_dataloader``.
    """

    def __init__(
        self, loader: Any, open_source: Callable[[int], Iterator[Any]], saved: PrefetchState | None
    ) -> None:
        if saved:
            loader.set_epoch(saved["epoch"])
        self._loader = loader
        self._open_source = open_source
        self._saved = saved or PrefetchState(
            epoch=loader.iteration, before_fetch=None, exhausted=False
        )
        self._batches: Iterator[Any] | None = None
        self._before_fetch: bytes | None = None
        # The first `next()` loads two batches, so a resume after it normally repeats that call. A
        # stateful loader cannot load batch 1 again, and needs the generators between the two.
        self._captures_after_first_batch = (
            loader.use_stateful_dataloader and not loader.num_workers and not is_dispatched(loader)
        )

    def __next__(self) -> Any:
        if not self._loader.num_workers:  # Workers use their own generators.
            self._before_fetch = _save_generators()
        if self._batches is not None:
            return next(self._batches)
        if self._captures_after_first_batch:
            return self._start(self._open_and_capture_after_first_batch)
        return self._start(partial(self._open_source, 0))

    def _open_and_capture_after_first_batch(self) -> Iterator[Any]:
        batches = self._open_source(0)
        yield from islice(batches, 1)
        self._before_fetch = _save_generators()
        yield from batches

    def _start(self, open_source: Callable[[], Iterator[Any]]) -> Any:
        # Accelerate opens `base_dataloader` only once, in the first `next()`.
        self._batches = iter(self._loader)
        with reading_from(self._loader, open_source):
            return next(self._batches)

    def skip(self, count: int, before_prefetch: Callable[[], None]) -> None:
        """Advance past ``count`` batches, and load only the one that had been prefetched."""

        def placeholder_and_rest() -> Iterator[Any]:
            rest = self._open_source(count)  # This may draw a seed, as at the start of the epoch.
            yield None  # Accelerate prefetches the first real batch when it returns this one.
            self._before_fetch = self._saved["before_fetch"]
            before_prefetch()
            _restore_generators(self._before_fetch)
            if not self._saved["exhausted"]:
                yield from rest

        if count == 1 and not self._loader.num_workers and not self._captures_after_first_batch:
            next(self)
        elif count:
            self._start(placeholder_and_rest)

    def replay(
        self, count: int, report: Callable[[str], None], before_prefetch: Callable[[], None]
    ) -> None:
        """Load and discard ``count`` batches. The last call prefetches the batch to train on."""
        if count:
            discard(self, count - 1, report)
            if count > 1 or not self._captures_after_first_batch:
                before_prefetch()
                _restore_generators(self._saved["before_fetch"])
            next(self, None)

    def state_dict(self) -> PrefetchState:
        """Return what is needed, besides the number of consumed batches, to continue."""
        exhausted = self._batches is not None and self._loader.end_of_dataloader
        return {**self._saved, "before_fetch": self._before_fetch, "exhausted": exhausted}

    def release(self) -> None:
        """Break the reference cycles that would keep the workers of the source alive."""
        del self._open_source, self._batches
