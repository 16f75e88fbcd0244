"""Draws the sample order of each epoch from a script's sampler.

All workers must use the same sample order, regardless of when they join the job. ``SamplerOrder``
therefore iterates over a copy of the sampler, with a seed that depends only on the epoch. If the
script modifies its sampler between epochs, the change applies to the next epoch.

A ring worker may compute the batches of any rank. A sampler with ``num_replicas=2`` is therefore
run for both ranks, and their batches are interleaved. If rank 0 yields A and B, and rank 1 yields
C and D, the epoch's order is A, C, B, D on every worker.
"""

from __future__ import annotations

import copy
import dataclasses
import itertools
import math
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, suppress
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
)

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.job.sampling.drawn_order import (
    Batch,
    EpochOrder,
    interleave,
    rebatch,
    split_batches,
    split_by_rank,
)
from reknit.worker.process.global_generators import preserve_rng, seed_all
from reknit.worker.state.tensors import content_digest

from .random_generators import ReachableGenerators

_CACHED_EPOCHS = 2
"""The current epoch's order is cached, and the previous one's for steps still in progress."""
_SMALL_SHARD = 8
"""Up to this many samples, the ranks of a sampler can have the same samples by chance."""
_INFINITE_FACTOR = 4
"""A sampler without a length is infinite if it exceeds this multiple of the dataset's size."""
_INFINITE_MARGIN = 1000
"""Added to that limit, so that oversampling a tiny dataset does not count as infinite."""
_MAX_NESTED_SAMPLERS = 16
"""Bounds the search for a sampler's datasets, because samplers can refer to each other."""
_UNKNOWN_COUNT = -1
"""The value of `EpochOrder.distinct` for keys that are not hashable."""
_COPIED_CONTAINERS = (list, dict, tuple, np.ndarray, torch.Tensor)
"""Indexable types that count as a sampler's own state, and not as a shared dataset."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Sampling:
    """A script's sampler, and the settings with which its items become micro-batches."""

    sampler: Any
    # The number of indices per micro-batch, or None for a batch sampler.
    batch_size: int | None
    dataset_size: int
    seed: int
    drop_last: bool = False

    @property
    def yields_batches(self) -> bool:
        """Whether the sampler yields lists of indices instead of single indices."""
        return self.batch_size is None

    def to_batches(self, items: Iterable[Any], *, drop_last: bool) -> list[Batch]:
        """Group items of the sampler into micro-batches."""
        if self.batch_size is None:
            return [list(batch) for batch in items]
        return split_batches(list(items), self.batch_size, drop_last=drop_last)

    def seed_epoch(self, epoch: int) -> int:
        """Seed the global generators for drawing an epoch, and return the seed."""
        # The shift makes the seed fit into a signed 64-bit integer.
        seed = xxhash.xxh3_64_intdigest(f"sampler/{self.seed}/{epoch}".encode()) >> 1
        seed_all(seed)
        return seed

    def seed_sampler(self, sampler: Any, epoch: int) -> None:
        """Seed the global generators and those of a copy of the sampler, before it is iterated."""
        ReachableGenerators(sampler=sampler).seed(self.seed_epoch(epoch))

    def check_ranks(self, by_rank: list[list[Batch]]) -> None:
        """Reject a sampler that ignores its ``rank``, which would limit training to one shard."""
        if len(by_rank) > 1 and self._ignores_rank(by_rank):
            raise UnsupportedInRingMode(
                f"{type(self.sampler).__name__} yields the same samples for every value of its "
                "rank attribute. It selects its shard in the constructor, but a ring worker "
                "computes the batches of several ranks",
                hint=(
                    "select the shard in __iter__ from self.rank and self.num_replicas, as "
                    "DistributedSampler does. If the ranks have the same samples on purpose, "
                    "create the sampler with num_replicas=1 and rank=0"
                ),
            )

    def _ignores_rank(self, by_rank: list[list[Batch]]) -> bool:
        """Return whether the first, second and last ranks have the same samples."""
        first = _sample_keys(by_rank[0])
        second = _sample_keys(by_rank[1])
        last = _sample_keys(by_rank[-1])
        if first == second == last:
            return len(first) > 1  # Padding can give every rank the same single sample.

        # Detect a sampler that has a fixed shard, and uses the rank only to shuffle it.
        shard = set(first)
        has_duplicates = len(shard) < len(first)
        # Equal sets prove nothing for sampling with replacement, a tiny shard or the whole dataset.
        if has_duplicates or not _SMALL_SHARD < len(shard) < self.dataset_size:
            return False
        return shard == set(second) == set(last)


class _FiniteEpochs:
    """Draws each epoch from a new copy of a finite sampler, so epochs can be drawn in any order."""

    def __init__(self, sampling: _Sampling) -> None:
        self._sampling = sampling

    def draw(self, epoch: int, *, check_ranks: bool) -> list[Batch]:
        """Return the batches of an epoch, with those of the sampler's ranks interleaved."""
        sampler = _copy_sampler(self._sampling.sampler)
        distributed = _find_distributed(sampler)
        if distributed is None:
            _set_epoch(sampler, epoch)
            return self._iterate(sampler, epoch)

        yields_indices = distributed is sampler and not self._sampling.yields_batches
        if yields_indices and type(sampler).__iter__ is DistributedSampler.__iter__:
            _set_epoch(sampler, epoch)
            return self._draw_all_ranks(sampler)

        by_rank = []
        for rank in range(distributed.num_replicas):
            # The rank is set first, because some samplers select their shard in set_epoch.
            rank_sampler = _copy_for_rank(sampler, rank)
            _set_epoch(rank_sampler, epoch)
            by_rank.append(self._iterate(rank_sampler, epoch))
        if check_ranks:
            self._sampling.check_ranks(by_rank)
        return interleave(by_rank)

    def _iterate(self, sampler: Any, epoch: int) -> list[Batch]:
        self._sampling.seed_sampler(sampler, epoch)
        return self._sampling.to_batches(sampler, drop_last=self._sampling.drop_last)

    def _draw_all_ranks(self, sampler: DistributedSampler[Any]) -> list[Batch]:
        """Draw the samples of all ranks in one pass.

        This modifies `sampler` to yield the whole epoch, of which each rank has a strided slice.
        """
        batch_size = self._sampling.batch_size
        assert batch_size is not None
        ranks = sampler.num_replicas
        samples = len(sampler.dataset)  # type: ignore[arg-type]

        sampler.num_replicas = 1
        sampler.rank = 0
        sampler.num_samples = sampler.total_size
        padding = max(0, sampler.total_size - samples)
        return split_by_rank(
            list(sampler), ranks, batch_size, padding=padding, drop_last=self._sampling.drop_last
        )


class _InfiniteEpochs:
    """Divides an infinite sampler into epochs of about the dataset's size.

    The sampler is consumed continuously, and is replayed from its start if an epoch is skipped or
    repeated. Its own generators keep their seeds, because their state continues across epochs.
    """

    def __init__(self, sampling: _Sampling, nominal_batch_size: int) -> None:
        self._sampling = sampling
        self._nominal_batch_size = nominal_batch_size
        # One iterator per rank, and the epoch that they yield next.
        self._iterators: list[Iterator[Any]] = []
        self._iterator_epoch: int | None = None

    def draw(self, epoch: int, *, check_ranks: bool) -> list[Batch]:
        """Return the batches of an epoch, with those of the sampler's ranks interleaved."""
        if self._iterator_epoch != epoch:
            self._restart_iterators()
            for earlier in range(epoch):
                self.draw(earlier, check_ranks=False)

        batches_per_rank = math.ceil(
            self._sampling.dataset_size / (self._nominal_batch_size * len(self._iterators))
        )
        by_rank = []
        for iterator in self._iterators:
            self._sampling.seed_epoch(epoch)
            by_rank.append(self._take_batches(iterator, batches_per_rank))
        self._iterator_epoch = epoch + 1
        if check_ranks:
            self._sampling.check_ranks(by_rank)
        return interleave(by_rank)

    def _restart_iterators(self) -> None:
        """Rewind an infinite sampler to epoch 0, with a separate copy for each rank."""
        template = _copy_sampler(self._sampling.sampler)
        distributed = _find_distributed(template)
        ranks = 1 if distributed is None else distributed.num_replicas
        self._iterators = []
        for rank in range(ranks):
            sampler = template if distributed is None else _copy_for_rank(template, rank)
            self._sampling.seed_epoch(0)  # `__iter__` itself may shuffle.
            self._iterators.append(iter(sampler))
        self._iterator_epoch = 0

    def _take_batches(self, iterator: Iterator[Any], count: int) -> list[Batch]:
        items_per_batch = self._sampling.batch_size or 1
        items = list(itertools.islice(iterator, count * items_per_batch))
        return self._sampling.to_batches(items, drop_last=False)


def _epoch_source(sampling: _Sampling) -> _FiniteEpochs | _InfiniteEpochs:
    """Return the source of a sampler's epochs. A sampler without a length is probed."""
    if _has_length(sampling.sampler):
        return _FiniteEpochs(sampling)

    limit = _INFINITE_FACTOR * sampling.dataset_size + _INFINITE_MARGIN
    batch_size = sampling.batch_size
    with preserve_rng():
        seed_all(0)
        items = itertools.islice(_copy_sampler(sampling.sampler), limit)
        if batch_size is None:
            first_batch = next(items, ())
            batch_size = max(1, len(first_batch))
        remaining = sum(1 for _ in items)
    if remaining < limit - 1:  # The first batch may have been consumed above.
        return _FiniteEpochs(sampling)
    return _InfiniteEpochs(sampling, batch_size)


class SamplerOrder:
    """Caches the micro-batches of each epoch, and gives all epochs the same number of them.

    The number of steps is fixed before training, but a sampler that batches by length may yield 100
    batches in the first epoch and 102 in the second. `draw` then merges or splits batches to get
    100. The constructor draws and validates the first epoch. Only `cached` is thread-safe.

    Attributes:
        count: The number of micro-batches in the first epoch, and thus in each one.
        batch_size: The size of a full micro-batch.

    Raises:
        UsageError: If the first epoch is empty.
    """

    def __init__(self, loader: DataLoader[Any], dataset_size: int, seed: int) -> None:
        self._sampling = _sampling_of(loader, dataset_size, seed)
        self._source = _epoch_source(self._sampling)
        batches = self._run_sampler(0, check_ranks=True)
        if not batches:
            raise UsageError(
                f"{self.sampler_name} yields no samples",
                hint="check the length of the sampler and drop_last",
            )

        self.count = len(batches)
        self.batch_size = self._sampling.batch_size or max(map(len, batches))
        # `draw` replaces this cache instead of modifying it, because other threads read it.
        self._order_by_epoch = {0: _summarize_order(batches)}

    @property
    def sampler_name(self) -> str:
        """The class name of the sampler or batch sampler that determines the order."""
        return type(self._sampling.sampler).__name__

    @property
    def is_infinite(self) -> bool:
        """Whether the sampler has no end."""
        return isinstance(self._source, _InfiniteEpochs)

    def cached(self, epoch: int) -> EpochOrder | None:
        """Return the cached sample order of an epoch, or None if it is not cached. Thread-safe."""
        return self._order_by_epoch.get(epoch)

    def draw(self, epoch: int) -> EpochOrder:
        """Return the sample order of an epoch, running the sampler if necessary.

        Raises:
            UnsupportedInRingMode: If the epoch has fewer than `count` samples.
        """
        if epoch in self._order_by_epoch:
            return self._order_by_epoch[epoch]

        batches = self._run_sampler(epoch, check_ranks=False)
        if len(batches) != self.count:
            try:
                batches = rebatch(batches, self.count)
            except ValueError as error:
                raise UnsupportedInRingMode(
                    f"{self.sampler_name} yields too few samples in this epoch: {error}",
                    hint="all epochs of a run must have the same number of steps",
                ) from error

        order = _summarize_order(batches)
        recent = {
            number: cached
            for number, cached in self._order_by_epoch.items()
            if abs(number - epoch) < _CACHED_EPOCHS
        }
        self._order_by_epoch = recent | {epoch: order}
        return order

    def _run_sampler(self, epoch: int, *, check_ranks: bool) -> list[Batch]:
        # DistributedSampler has its own generator, so it leaves the global ones unchanged.
        has_own_generator = (
            type(self._sampling.sampler) is DistributedSampler and not self._sampling.yields_batches
        )
        rng_guard = nullcontext() if has_own_generator else preserve_rng()
        with rng_guard:
            return self._source.draw(epoch, check_ranks=check_ranks)


def _sampling_of(loader: DataLoader[Any], dataset_size: int, seed: int) -> _Sampling:
    batch_sampler = loader.batch_sampler
    if batch_sampler is None:  # Each item of the dataset is a whole batch.
        return _Sampling(loader.sampler, 1, dataset_size, seed)
    if type(batch_sampler) is BatchSampler:
        return _Sampling(
            batch_sampler.sampler,
            batch_sampler.batch_size,
            dataset_size,
            seed,
            drop_last=batch_sampler.drop_last,
        )
    return _Sampling(batch_sampler, None, dataset_size, seed)


def _sample_keys(batches: list[Batch]) -> list[str]:
    return [repr(key) for batch in batches for key in batch]


def _has_set_epoch(sampler: Any) -> bool:
    return callable(getattr(sampler, "set_epoch", None))


def _set_epoch(sampler: Any, epoch: int) -> None:
    """Set the epoch of a sampler and of the samplers that it wraps."""
    wrapped: list[Any] = [getattr(sampler, name, None) for name in ("sampler", "batch_sampler")]
    for candidate in (sampler, *wrapped):
        if _has_set_epoch(candidate):
            candidate.set_epoch(epoch)


def _find_distributed(sampler: Any) -> Any:
    """Return the sampler or the one that it wraps, whichever has ranks, or else None."""
    for candidate in (sampler, getattr(sampler, "sampler", None)):
        if _has_ranks(candidate):
            return candidate
    return None


def _copy_for_rank(sampler: Any, rank: int) -> Any:
    rank_sampler = _copy_sampler(sampler)
    _find_distributed(rank_sampler).rank = rank
    return rank_sampler


def _has_length(sampler: Any) -> bool:
    try:
        return len(sampler) >= 0
    except (TypeError, NotImplementedError):
        return False


def _has_ranks(sampler: Any) -> bool:
    return all(isinstance(getattr(sampler, name, None), int) for name in ("num_replicas", "rank"))


def _summarize_order(batches: list[Batch]) -> EpochOrder:
    """Return an epoch's batches with their digest and the number of distinct samples.

    A digest of 0 is replaced with 1, because 0 stands for a missing digest in the wire format.
    """
    flat = list(itertools.chain.from_iterable(batches))
    sizes = np.fromiter(map(len, batches), np.int64, len(batches)).tobytes()
    # The sampler may yield names or (index, size) pairs instead of integers.
    with suppress(ValueError, TypeError, OverflowError):
        ids = np.array(flat)
        if ids.ndim == 1 and ids.dtype.kind in "iu":
            ids = ids.astype(np.int64)
            # `np.unique` is much slower.
            distinct = 1 + int(np.count_nonzero(np.diff(np.sort(ids))))
            digest = xxhash.xxh3_64_intdigest(ids.tobytes() + sizes) or 1
            return EpochOrder(batches, digest, len(flat), distinct)

    digest = xxhash.xxh3_64_intdigest(sizes, seed=content_digest.digest(flat)) or 1
    try:
        distinct = len(set(flat))
    except TypeError:
        distinct = _UNKNOWN_COUNT
    return EpochOrder(batches, digest, len(flat), distinct)


def _copy_sampler(sampler: Any) -> Any:
    """Copy a sampler so that iterating over it leaves the original unchanged.

    The copy shares the dataset. If a deep copy fails, the result is a shallow copy, which also
    shares nested state. The workers compare their sample orders, which detects any divergence.
    """
    if type(sampler) is DistributedSampler:  # It holds only numbers and the dataset.
        return copy.copy(sampler)
    memo = {id(dataset): dataset for dataset in _datasets_of(sampler)}
    try:
        return copy.deepcopy(sampler, memo)
    except Exception:  # noqa: BLE001 - For example, an open file has no deep copy.
        return copy.copy(sampler)


def _datasets_of(sampler: Any) -> Iterator[Any]:
    """Yield the datasets that a sampler and its nested samplers hold."""
    pending = [sampler]
    for _ in range(_MAX_NESTED_SAMPLERS):
        if not pending:
            return
        attributes = getattr(pending.pop(), "__dict__", {})
        for value in attributes.values():
            if isinstance(value, torch.utils.data.Sampler) or _has_set_epoch(value):
                pending.append(value)
            elif _is_dataset(value):
                yield value


def _is_dataset(value: Any) -> bool:
    is_indexable = callable(getattr(value, "__getitem__", None))
    return is_indexable and not isinstance(value, _COPIED_CONTAINERS)
