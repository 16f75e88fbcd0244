"""Draws the sample order of each epoch from a script's sampler.

All workers must use the same order, regardless of when they join. They therefore iterate over a
copy of the sampler, with a seed that depends only on the epoch. If the script modifies its sampler,
the change applies to the next epoch.

A worker may compute the batches of any rank, so a sampler with ``num_replicas=2`` is run for both
ranks. If rank 0 yields A and B, and rank 1 yields C and D, the epoch's order is A, C, B, D.
"""

from __future__ import annotations

import copy
import functools
import math
import operator
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice, pairwise, zip_longest
from typing import Any, NoReturn

import numpy as np
import torch
import xxhash
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Sampler

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.events.common import Order
from reknit.job.sampling.sample_order import SampleSchedule
from reknit.worker.device.generators import preserve_rng, seed_all
from reknit.worker.state.tensors import content_digest

from .batches import EpochOrder, Fetched, Seeder, derive_seed
from .loader import LoaderBatches

Batch = list[Any]
"""The sampler's keys for one micro-batch, which are usually indices."""
_SMALL_SHARD = 8
"""Up to this many samples, the ranks of a sampler can have the same samples by chance."""
_INFINITE_FACTOR = 4
"""A sampler without a length is infinite if it exceeds this multiple of the dataset's size."""
_INFINITE_MARGIN = 1000
"""Added to that limit, so that oversampling a tiny dataset does not count as infinite."""
_MAX_NESTED_SAMPLERS = 16
"""Bounds the search for a sampler's datasets, because samplers can refer to each other."""
_COPIED_CONTAINERS = (list, dict, tuple, np.ndarray, torch.Tensor)
"""Indexable types that count as a sampler's own state, and not as a shared dataset."""


class SamplerBatches(LoaderBatches):
    """The micro-batches of a loader with a custom sampler or batch sampler."""

    def __init__(
        self,
        loader: DataLoader[Any],
        length: int,
        slots: int,
        epochs: int,
        seed: int,
        *,
        steps: int | None,
    ) -> None:
        self._length = length
        self._seed = seed
        sampler: Any = loader.batch_sampler
        self._size: int | None = None  # It stays None if the sampler yields whole batches.
        self._drop_last = False
        if sampler is None:  # Each item of the dataset is a whole batch.
            self._size = 1
            sampler = loader.sampler
        elif type(sampler) is BatchSampler:
            self._size = sampler.batch_size
            self._drop_last = sampler.drop_last
            sampler = sampler.sampler
        self._sampler: Any = sampler
        self._name = type(sampler).__name__

        self._infinite_size = self._probe_infinite()
        if self._infinite_size and steps is None:
            raise UsageError(
                f"{self._name} is infinite",
                hint="specify the length of the run: ring.steps(loader, steps=…)",
            )
        # An infinite sampler has one iterator per rank, which continues with `_next_epoch`.
        self._iterators: list[Iterator[Any]] = []
        self._next_epoch: int | None = None
        self._count = 0  # The number of micro-batches in the first epoch, once it is drawn.
        # A worker can return to the previous epoch, after the script has modified its sampler.
        self._order_of = functools.lru_cache(2)(self._draw)

        first = self._order_of(0)
        self.first_order_digest = first.digest
        size = self._size or max(map(len, first.batches))
        schedule = SampleSchedule(
            length, size, slots, epochs, seed, Order.CUSTOM_SAMPLER, batches=self._count
        )
        super().__init__(loader, schedule.of_steps(steps))

    def epoch_order(self, step: int, /) -> EpochOrder:
        """Return the order of the step's epoch, running the sampler if necessary."""
        return self._order_of(self.epoch_of(step))

    def prepare(self, step: int, _restart: Callable[[str], NoReturn], /) -> Generator[None]:
        """Advance the iterators of an infinite sampler. Other epochs are independent."""
        if not self._infinite_size:
            return
        for epoch in range(self._next_epoch or 0, self.epoch_of(step)):
            with preserve_rng():
                self._draw_infinite(epoch, self._infinite_size)
            yield

    def count(self, step: int) -> int:
        """Return the number of samples that the sampler has drawn for a step."""
        return sum(len(self._locate(step, slot)) for slot in range(self.schedule.used_slots(step)))

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return a micro-batch's keys, or their positions in the epoch if they are not integers."""
        if not 0 <= slot < self.schedule.used_slots(step):
            return ()
        keys = self._locate(step, slot)
        with suppress(TypeError):
            return tuple(map(operator.index, keys))
        earlier = self.epoch_order(step).batches[: self.schedule.first_batch(step) + slot]
        start = sum(map(len, earlier))
        return tuple(range(start, start + len(keys)))

    def fetch(self, step: int, slot: int) -> Fetched:
        """Return a micro-batch, with integers in place of the sampler's keys."""
        return super().fetch(step, slot)._replace(samples=self.samples(step, slot))

    def _locate(self, step: int, slot: int) -> Batch:
        keys: Batch = self.epoch_order(step).batches[self.schedule.first_batch(step) + slot]
        return keys

    def _probe_infinite(self) -> int | None:
        """Return the nominal batch size of an infinite sampler, or None for a finite one."""
        with suppress(TypeError, NotImplementedError):
            len(self._sampler)
            return None
        limit = _INFINITE_FACTOR * self._length + _INFINITE_MARGIN
        with preserve_rng():
            seed_all(0)
            items = islice(_copy_sampler(self._sampler), limit)
            size = self._size or len(next(items, ())) or 1
            return size if sum(1 for _ in items) >= limit - 1 else None

    def _draw(self, epoch: int) -> EpochOrder:
        with preserve_rng():
            if self._infinite_size:
                by_rank = self._draw_infinite(epoch, self._infinite_size)
            else:
                by_rank = self._draw_finite(epoch)
        batches = interleave(by_rank)

        if not self._count:
            self._count = len(batches)
            if not batches:
                raise UsageError(
                    f"{self._name} yields no samples",
                    hint="check the length of the sampler and drop_last",
                )
            if len(by_rank) > 1 and _ignores_rank(by_rank, self._length):
                raise UnsupportedInRingMode(
                    f"{self._name} yields the same samples for every value of its rank attribute. "
                    "It selects its shard in the constructor, but a ring worker computes the "
                    "batches of several ranks",
                    hint="select the shard in __iter__ from self.rank and self.num_replicas, as "
                    "DistributedSampler does. If the ranks have the same samples on purpose, "
                    "create the sampler with num_replicas=1 and rank=0",
                )
        elif len(batches) != self._count:
            if (samples := sum(map(len, batches))) < self._count:
                raise UnsupportedInRingMode(
                    f"{self._name} yields too few samples in this epoch: cannot split {samples} "
                    f"samples into {self._count} batches",
                    hint="all epochs of a run must have the same number of steps",
                )
            batches = rebatch(batches, self._count)
        return _summarize(batches)

    def _draw_finite(self, epoch: int) -> list[list[Batch]]:
        by_rank = []
        # The rank is set first, because some samplers select their shard in `set_epoch`.
        for sampler in _copies_by_rank(self._sampler):
            wrapped: list[Any] = [
                getattr(sampler, name, None) for name in ("sampler", "batch_sampler")
            ]
            for candidate in filter(_has_set_epoch, [sampler, *wrapped]):
                candidate.set_epoch(epoch)

            iterate = getattr(type(sampler), "__iter__", None)
            if self._size and iterate is DistributedSampler.__iter__ and _has_ranks(sampler):
                # One pass yields the whole epoch, of which each rank has a strided slice.
                ranks = sampler.num_replicas
                sampler.num_replicas = 1
                sampler.num_samples = sampler.total_size
                padding = max(0, sampler.total_size - len(sampler.dataset))
                batches = split_by_rank(
                    list(sampler), ranks, self._size, padding=padding, drop_last=self._drop_last
                )
                return [batches]
            Seeder(sampler=sampler).seed(self._epoch_seed(epoch))
            by_rank.append(split_batches(sampler, self._size, drop_last=self._drop_last))
        return by_rank

    def _draw_infinite(self, epoch: int, size: int) -> list[list[Batch]]:
        """Take about the dataset's size. The sampler's own generators continue across epochs."""
        if self._next_epoch is None or self._next_epoch > epoch:
            self._iterators = []
            for sampler in _copies_by_rank(self._sampler):
                seed_all(self._epoch_seed(0))  # `__iter__` itself may shuffle.
                self._iterators.append(iter(sampler))
            self._next_epoch = 0
        for earlier in range(self._next_epoch, epoch):
            self._draw_infinite(earlier, size)

        count = math.ceil(self._length / (size * len(self._iterators)))
        by_rank = []
        for iterator in self._iterators:
            seed_all(self._epoch_seed(epoch))
            items = list(islice(iterator, count * (self._size or 1)))
            by_rank.append(split_batches(items, self._size))
        self._next_epoch = epoch + 1
        return by_rank

    def _epoch_seed(self, epoch: int) -> int:
        return derive_seed(f"sampler/{self._seed}/{epoch}")


def _ignores_rank(by_rank: list[list[Batch]], dataset_size: int) -> bool:
    first, second, last = (list(map(repr, chain(*by_rank[rank]))) for rank in (0, 1, -1))
    if first == second == last:
        return len(first) > 1  # Padding can give every rank the same single sample.
    # A sampler may use the rank only to shuffle a fixed shard. But equal sets prove nothing for
    # sampling with replacement, a tiny shard or the whole dataset.
    shard = set(first)
    is_conclusive = _SMALL_SHARD < len(shard) == len(first) < dataset_size
    return is_conclusive and shard == set(second) == set(last)


def _summarize(batches: list[Batch]) -> EpochOrder:
    keys = list(chain(*batches))
    sizes = np.fromiter(map(len, batches), np.int64).tobytes()
    try:
        indices = np.fromiter(map(operator.index, keys), np.int64)
        digest = xxhash.xxh3_64_intdigest(indices.tobytes() + sizes)
        distinct = 1 + int(np.count_nonzero(np.diff(np.sort(indices))))  # `np.unique` is slower.
    except (TypeError, OverflowError):  # The keys may be names or (index, size) pairs.
        digest = xxhash.xxh3_64_intdigest(sizes, content_digest.digest(keys))
        distinct = -1
        with suppress(TypeError):
            distinct = len(set(keys))
    return EpochOrder(batches, digest or 1, len(keys), distinct)


# -------------------------------------------------------------------------------- Copying samplers


def _copies_by_rank(sampler: Any) -> Iterator[Any]:
    """Yield a copy for each rank of the sampler or of the one that it wraps, or else one copy."""
    distributed = _find_distributed(sampler)
    if distributed is None:
        yield _copy_sampler(sampler)
        return
    for rank in range(distributed.num_replicas):
        own = _copy_sampler(sampler)
        _find_distributed(own).rank = rank
        yield own


def _find_distributed(sampler: Any) -> Any:
    return next(filter(_has_ranks, [sampler, getattr(sampler, "sampler", None)]), None)


def _has_ranks(sampler: Any) -> bool:
    return all(isinstance(getattr(sampler, name, None), int) for name in ("num_replicas", "rank"))


def _has_set_epoch(sampler: Any) -> bool:
    return callable(getattr(sampler, "set_epoch", None))


def _copy_sampler(sampler: Any) -> Any:
    """Copy a sampler, but not the datasets that it and its nested samplers hold."""
    if type(sampler) is DistributedSampler:  # It holds only numbers and the dataset.
        return copy.copy(sampler)
    datasets = {}
    nested = [sampler]
    for holder in islice(nested, _MAX_NESTED_SAMPLERS):
        for value in getattr(holder, "__dict__", {}).values():
            if isinstance(value, Sampler) or _has_set_epoch(value):
                nested.append(value)
            elif hasattr(value, "__getitem__") and not isinstance(value, _COPIED_CONTAINERS):
                datasets[id(value)] = value
    try:
        return copy.deepcopy(sampler, datasets)
    except Exception:  # noqa: BLE001 - For example, an open file has no deep copy.
        # This shares nested state, but the workers compare their orders.
        return copy.copy(sampler)


# ---------------------------------------------------------------------------------------- Batching


def split_batches(
    items: Iterable[Any], size: int | None, *, drop_last: bool = False
) -> list[Batch]:
    """Group a sampler's items into batches of ``size``, which is None if they are batches."""
    if size is None:
        return list(map(list, items))
    batches = split_by_rank(list(items), 1, size, drop_last=drop_last)
    return _merge_singletons(batches) if size > 1 else batches


def split_by_rank(
    keys: list[Any], ranks: int, size: int, *, padding: int = 0, drop_last: bool = False
) -> list[Batch]:
    """Split a distributed sampler's order into batches, ordered by step and then by rank.

    The keys 0 to 7 for 2 ranks with a size of 2 give [0, 2], [1, 3], [4, 6] and [5, 7]. If the last
    key is ``padding``, it is dropped, and [5] is merged into [4, 6, 5].
    """
    per_rank = len(keys) // ranks
    if drop_last:
        per_rank -= per_rank % size
    batches = []
    for start in range(0, per_rank, size):
        stop = min(start + size, per_rank)
        step_keys = keys[start * ranks : min(stop * ranks, len(keys) - padding)]
        step = [step_keys[rank::ranks] for rank in range(min(ranks, len(step_keys)))]
        # Merge only the single samples that result from dropping the padding.
        batches += _merge_singletons(step) if stop - start > 1 else step
    return batches


def _merge_singletons(batches: list[Batch]) -> list[Batch]:
    """Merge single-sample batches into their neighbors, because batch normalization needs two."""
    merged: list[Batch] = []
    for batch in batches:
        if merged and len(merged[-1]) == 1:
            merged[-1] += batch
        else:
            merged.append(batch)
    if len(merged) > 1 and len(merged[-1]) == 1:
        last = merged.pop()
        merged[-1] += last
    return merged


def interleave(by_rank: Sequence[Sequence[Batch]]) -> list[Batch]:
    """Interleave the batches of several ranks by step, skipping exhausted ranks."""
    return [batch for step in zip_longest(*by_rank) for batch in step if batch is not None]


def rebatch(batches: Sequence[Batch], count: int) -> list[Batch]:
    """Return ``count`` batches, by merging the smallest neighbors or splitting the largest batch.

    A sampler that batches by length yields a different number of batches in each epoch, but the
    number of steps is fixed before training, and no sample may be dropped.
    """
    resized = [batch for batch in batches if batch]
    while len(resized) > count:
        index = int(np.argmin([len(left) + len(right) for left, right in pairwise(resized)]))
        resized[index] = resized[index] + resized.pop(index + 1)
    while len(resized) < count:
        index = int(np.argmax(list(map(len, resized))))
        largest = resized[index]
        half = (len(largest) + 1) // 2
        resized[index : index + 1] = largest[:half], largest[half:]
    return resized
