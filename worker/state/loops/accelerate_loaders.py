"""Resumes a loader that Accelerate has prepared. Importing this module does not import Accelerate.

Such a loader iterates over a loader of torch, its ``base_dataloader``, and stays one batch ahead so
that it can announce the last one. When a step ends, the next batch has therefore been loaded
already, with the generator states of an earlier moment.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Self, TypedDict

import msgspec
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, SequentialSampler

from reknit._utils.optional_classes import class_if_imported
from reknit.worker.state.items import random_state
from reknit.worker.state.items.random_state import RandomState

from . import skipping

NO_RNG_STATE = b""
"""How a checkpoint stores that no RNG state must be restored for the prefetched batch."""


class PrefetchState(TypedDict):
    """The saved state of an :class:`AccelerateIterator`. Checkpoints store these keys.

    Attributes:
        epoch: The loader's epoch, from which Accelerate derives the order of the samples.
        before_fetch: The encoded global RNG states before the prefetched batch was loaded. It is
            ``NO_RNG_STATE`` before the first batch, or if worker processes load the batches.
        exhausted: Whether the last batch has been returned, so that none is prefetched.
    """

    epoch: int
    before_fetch: bytes
    exhausted: bool


def is_prepared(iterable: object) -> bool:
    """Return whether an iterable is a loader that Accelerate has prepared."""
    return _has_class(iterable, "DataLoaderShard") or is_dispatched(iterable)


def is_dispatched(iterable: object) -> bool:
    """Return whether an iterable is a prepared loader whose batches rank 0 sends to all ranks."""
    return _has_class(iterable, "DataLoaderDispatcher")


def source(iterable: Any) -> Any:
    """Return the loader of torch that yields this rank's batches of a prepared loader.

    Any other iterable is returned unchanged.
    """
    return iterable.base_dataloader if _has_class(iterable, "DataLoaderShard") else iterable


def samples_per_step(loader: Any) -> int | None:
    """Return the global batch size of any iterable.

    It is None if the size is unknown, or the order of the samples may depend on the world size. The
    position in an epoch then cannot be converted to a different world size.
    """
    if not is_prepared(loader):
        return skipping.samples_per_step(loader)
    if is_dispatched(loader):
        return _dispatched_samples_per_step(loader)

    batches = _unsharded(loader.base_dataloader.batch_sampler)
    if _is_independent_of_world_size(batches) and not loader.use_stateful_dataloader:
        return int(loader.total_batch_size)
    return None


def _dispatched_samples_per_step(loader: Any) -> int | None:
    base = loader.base_dataloader
    if not isinstance(base.dataset, IterableDataset) or not base.batch_size:
        return None
    if loader.split_batches:
        return int(base.batch_size)
    # Rank 0 reads the batches of all ranks, one after the other.
    return int(base.batch_size * loader.state.num_processes)


def _is_independent_of_world_size(batch_sampler: Any) -> bool:
    if type(batch_sampler) is not BatchSampler:
        return False
    # Any other sampler may take the world size or the accumulation steps into account.
    sampler = batch_sampler.sampler
    return type(sampler) is SequentialSampler or _has_class(sampler, "SeedableRandomSampler")


def rest_of_epoch(base: DataLoader[Any], samples_done: int) -> DataLoader[Any]:
    """Return a loader over this rank's share of the rest of an epoch, after a resize.

    Args:
        base: The :func:`source` of a prepared loader that is not dispatched, and whose
            :func:`samples_per_step` is known.
        samples_done: The number of samples that all ranks together have consumed in this epoch.
    """
    shard: Any = base.batch_sampler
    whole = _unsharded(shard)
    rest: Any = BatchSampler(
        _SamplesAfter(whole.sampler, samples_done), whole.batch_size, whole.drop_last
    )
    if shard is not whole:  # Accelerate adds its `BatchSamplerShard` only for several ranks.
        rest = type(shard)(
            rest, shard.num_processes, shard.process_index, shard.split_batches, shard.even_batches
        )
    return skipping.with_sampler(base, rest)


class AccelerateIterator:
    """Yields the same batches as ``iter(loader)``, and can save its position.

    To resume, the caller must follow this order:

    1. Restore the random generators to their states at the start of the epoch, so that the sampler
       repeats its order.
    2. Create this iterator with ``saved``, which also sets the epoch of the loader.
    3. Before any ``next()``, call :meth:`skip` once if ``open_source`` can skip batches, or else
       :meth:`replay`.
    4. Restore the global generators to their states at the time of the save, because step 3 leaves
       them in an earlier state.

    Args:
        loader: A loader that Accelerate has prepared.
        open_source: Returns an iterator over its ``base_dataloader`` that has skipped the given
            number of batches. It is called at most once. ``loader.base_dataloader`` is replaced
            during that call, so the function must have its own reference to the original.
        saved: The state to resume from, or None for a new epoch.
    """

    def __init__(
        self, loader: Any, open_source: Callable[[int], Iterator[Any]], saved: PrefetchState | None
    ) -> None:
        if saved is not None:
            loader.set_epoch(saved["epoch"])
        self._loader = loader
        self._open_source = open_source
        self._saved = saved
        self._epoch: int = loader.iteration
        self._batches: Iterator[Any] = iter(loader)
        self._has_started = False
        # The global RNG states at the start of the latest `next()`. It remains None if the loader
        # has worker processes, which use their own generators.
        self._before_fetch: RandomState | None = None
        # A stateful loader resumes after batch 1 without loading it again, so the first `next()`
        # captures the RNG states between batches 1 and 2 instead.
        self._captures_after_first_batch = (
            loader.use_stateful_dataloader and not loader.num_workers and not is_dispatched(loader)
        )

    def __iter__(self) -> Self:
        """Return this iterator."""
        return self

    def __next__(self) -> Any:
        """Return the next batch."""
        if not self._loader.num_workers:
            self._before_fetch = random_state.capture(device=None)
        if self._has_started:
            return next(self._batches)
        if self._captures_after_first_batch:
            return self._start(open_source=self._open_and_capture_after_first_batch)
        return self._start(open_source=lambda: self._open_source(0))

    def _open_and_capture_after_first_batch(self) -> Iterator[Any]:
        batches = self._open_source(0)
        yield from islice(batches, 1)
        self._before_fetch = random_state.capture(device=None)
        yield from batches

    def skip(self, count: int) -> None:
        """Advance past ``count`` batches, and load only the one that had been prefetched.

        The RNG state is captured at the start of each ``next()``::

            call   loads     returns   the RNG state precedes
            1      1 and 2   1         batch 1
            2      3         2         batch 3

        With ``count=2``, the saved RNG state reproduces batch 3 directly. With ``count=1``, no
        saved state directly precedes batch 2, so call 1 is repeated. There are two exceptions:
        worker processes do not use this RNG state, and a stateful loader captures it after batch 1.
        """
        can_reload = not self._loader.num_workers and not self._loader.use_stateful_dataloader
        if count == 1 and can_reload:
            next(self)
        elif count:
            self._start(lambda: self._placeholder_and_rest(count))  # This discards the placeholder.

    def replay(self, count: int, report: Callable[[str], None]) -> None:
        """Load and discard ``count`` batches, and pass messages for the user to ``report``.

        The last call prefetches the next batch to train on, so it runs with the saved RNG states.
        """
        if count == 1 and self._captures_after_first_batch:
            next(self, None)  # This call starts with batch 1, which precedes the saved RNG states.
        elif count:
            skipping.discard(self, count - 1, report)
            self._restore_generators()
            next(self, None)

    def state_dict(self) -> PrefetchState:
        """Return what is needed, besides the number of consumed batches, to continue."""
        before_fetch = NO_RNG_STATE
        if self._before_fetch is not None:
            before_fetch = msgspec.msgpack.encode(self._before_fetch)
        return PrefetchState(
            epoch=self._epoch,
            before_fetch=before_fetch,
            exhausted=self._has_started and self._loader.end_of_dataloader,
        )

    def release(self) -> None:
        """Drop the source, so that its workers can stop. The iterator is unusable afterwards.

        Both attributes can refer back to this iterator. Those reference cycles would keep the
        source alive until the next garbage collection.
        """
        del self._open_source
        del self._batches

    def _placeholder_and_rest(self, count: int) -> Iterator[Any]:
        """Yield None in place of the last consumed batch, and then the batches after ``count``.

        Accelerate prefetches the first real batch when it returns the placeholder, and is then in
        the same state as at the time of the save.
        """
        exhausted = self._saved is not None and self._saved["exhausted"]
        # Opening may draw a seed, so it needs the RNG state of the start of the epoch.
        rest = self._open_source(count)
        yield None
        self._restore_generators()
        if not exhausted:
            yield from rest

    def _restore_generators(self) -> None:
        """Restore the RNG states for the prefetched batch, and keep them for the next save."""
        if self._saved is not None and self._saved["before_fetch"] != NO_RNG_STATE:
            self._before_fetch = msgspec.msgpack.decode(
                self._saved["before_fetch"], type=RandomState
            )
            random_state.restore(self._before_fetch, device=None)

    def _start(self, open_source: Callable[[], Iterator[Any]]) -> Any:
        """Return the first batch, and make the loader iterate over ``open_source()``.

        Accelerate's ``__iter__`` is a generator that opens ``base_dataloader`` once, in its first
        ``next()``. The replacement is therefore needed only during that call.
        """
        self._has_started = True
        base = self._loader.base_dataloader
        self._loader.base_dataloader = WithIterator(base, open_source)
        try:
            return next(self._batches)
        finally:
            self._loader.base_dataloader = base


class WithIterator:
    """Forwards everything to a loader, except for ``iter()``, which calls ``create``."""

    def __init__(self, loader: Any, create: Callable[[], Iterator[Any]]) -> None:
        self._loader = loader
        self._create = create

    def __getattr__(self, name: str) -> Any:
        """Return the attribute of the loader."""
        return getattr(self._loader, name)

    def __len__(self) -> int:
        """Return the length of the loader."""
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        """Return the result of ``create``."""
        return self._create()


class _SamplesAfter:
    """A sampler without its first indices."""

    def __init__(self, sampler: Any, count: int) -> None:
        self._sampler = sampler
        self._count = count

    def __len__(self) -> int:
        return max(0, len(self._sampler) - self._count)

    def __iter__(self) -> Iterator[int]:
        indices: Iterator[int] = iter(self._sampler)
        skipping.advance(indices, self._count)
        yield from indices


def _unsharded(batch_sampler: Any) -> Any:
    if _has_class(batch_sampler, "BatchSamplerShard"):
        return batch_sampler.batch_sampler
    return batch_sampler


def _has_class(item: object, name: str) -> bool:
    return isinstance(item, class_if_imported("accelerate.data_loader", name))
