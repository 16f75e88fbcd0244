"""Provides micro-batches from a map-style ``DataLoader``, with its sampler and worker processes.

All workers must use the same sample order, regardless of when they join the job. ``SamplerOrder``
therefore iterates over a copy of the sampler, with a seed that depends only on the epoch. If the
script modifies its sampler between epochs, the change applies to the next epoch.
"""

from __future__ import annotations

import copy
import itertools
import math
import operator
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    default_collate,
)

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.events.common import Order
from reknit.job.sampling.drawn_order import (
    Batch,
    EpochOrder,
    interleave,
    rebatch,
    split_batches,
    split_by_rank,
)
from reknit.job.sampling.sample_order import SampleSchedule, slot_seed
from reknit.worker.process.global_generators import preserve_rng, seed_all
from reknit.worker.state.tensors import content_digest

from .batches import Batches, Collate, Fetch, Fetched, length_of
from .prefetch import BatchKey, BatchRequest, LoaderFetch, keys_after
from .random_generators import SEED_MASK, ReachableGenerators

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


class SamplerOrder:
    """Groups the indices from a sampler into the micro-batches of each epoch.

    Only `cached` is thread-safe.

    The constructor draws the first epoch, which fixes the number of micro-batches in all epochs. A
    finite sampler is copied for each epoch, so epochs can be drawn in any order. An infinite one is
    consumed continuously, and is replayed from its start if an epoch is skipped or repeated. The
    batches of a distributed sampler's ranks are interleaved.

    Args:
        sampler: A sampler that yields single indices, or a batch sampler that yields lists of them.
        size: The micro-batch size, or None for a batch sampler.
        samples: The size of the dataset. It is also the length of an epoch if the sampler is
            infinite.
        drop_last: Whether to drop an incomplete last batch.
        seed: The seed from which the seed of each epoch is derived.
        seed_all: A function that seeds the global generators.

    Raises:
        UsageError: If the first epoch is empty.
    """

    def __init__(
        self,
        sampler: Any,
        size: int | None,
        samples: int,
        *,
        drop_last: bool,
        seed: int,
        seed_all: Callable[[int], None],
    ) -> None:
        self._sampler = sampler
        self._micro_batch_size = size
        self._drop_last = drop_last
        self._seed = seed
        self._seed_all = seed_all
        # `draw` replaces this cache instead of modifying it, because other threads read it.
        self._order_by_epoch: dict[int, EpochOrder] = {}
        # The number of micro-batches per epoch, or 0 while the first epoch is being drawn.
        self._batches_per_epoch = 0
        self._dataset_size = samples
        self._nominal_batch_size = size or 1
        # For an infinite sampler: one iterator per rank, and the epoch that they yield next.
        self._iterators: list[Iterator[Any]] = []
        self._iterator_epoch: int | None = None

        self.is_infinite = not _has_length(sampler) and self._probe_whether_infinite()
        self._batches_per_epoch = len(self.draw(0).batches)
        if not self._batches_per_epoch:
            raise UsageError(
                f"{type(sampler).__name__} yields no samples",
                hint="check the length of the sampler and drop_last",
            )

    @property
    def count(self) -> int:
        """The number of micro-batches in each epoch."""
        return self._batches_per_epoch

    def cached(self, epoch: int) -> EpochOrder | None:
        """Return the cached sample order of an epoch, or None if it is not cached. Thread-safe."""
        return self._order_by_epoch.get(epoch)

    def draw(self, epoch: int) -> EpochOrder:
        """Return the sample order of an epoch, running the sampler if necessary.

        Raises:
            UsageError: If the epoch has fewer samples than the first epoch has micro-batches.
        """
        if epoch in self._order_by_epoch:
            return self._order_by_epoch[epoch]

        # DistributedSampler has its own generator, so it leaves the global ones unchanged.
        has_own_generator = (
            type(self._sampler) is DistributedSampler and self._micro_batch_size is not None
        )
        rng_guard = nullcontext() if has_own_generator else preserve_rng()
        with rng_guard:
            batches = self._next_epoch(epoch) if self.is_infinite else self._batches(epoch)
        if self._batches_per_epoch and len(batches) != self._batches_per_epoch:
            try:
                batches = rebatch(batches, self._batches_per_epoch)
            except ValueError as error:
                raise UnsupportedInRingMode(
                    f"{type(self._sampler).__name__} yields too few samples in this epoch: {error}",
                    hint="all epochs of a run must have the same number of steps",
                ) from error

        drawn = _summarize_order(batches)
        recent = {
            number: order
            for number, order in self._order_by_epoch.items()
            if abs(number - epoch) < _CACHED_EPOCHS
        }
        self._order_by_epoch = recent | {epoch: drawn}
        return drawn

    def _batches(self, epoch: int) -> list[Batch]:
        """Return one epoch of batches from a finite sampler, for all of its ranks."""
        sampler = _copy_sampler(self._sampler)
        distributed = _find_distributed(sampler)
        if distributed is None:
            _set_epoch(sampler, epoch)
            return self._iterate(sampler, epoch)

        yields_indices = distributed is sampler and self._micro_batch_size is not None
        if yields_indices and type(sampler).__iter__ is DistributedSampler.__iter__:
            _set_epoch(sampler, epoch)
            return self._draw_all_ranks(sampler)

        by_rank = []
        for rank in range(distributed.num_replicas):
            rank_sampler = _copy_sampler(sampler)
            # The rank is set first, because some samplers select their shard in set_epoch.
            _find_distributed(rank_sampler).rank = rank
            _set_epoch(rank_sampler, epoch)
            by_rank.append(self._iterate(rank_sampler, epoch))
        self._check_ranks(by_rank)
        return interleave(by_rank)

    def _probe_whether_infinite(self) -> bool:
        """Return whether the sampler appears infinite, and record a batch sampler's batch size."""
        limit = _INFINITE_FACTOR * self._dataset_size + _INFINITE_MARGIN
        with preserve_rng():
            self._seed_all(0)
            items = itertools.islice(_copy_sampler(self._sampler), limit)
            if self._micro_batch_size is None:
                first_batch = next(items, ())
                self._nominal_batch_size = max(1, len(first_batch))
            return sum(1 for _ in items) >= limit - 1

    def _next_epoch(self, epoch: int) -> list[Batch]:
        """Take one epoch of batches from an infinite sampler, skipping earlier ones if needed."""
        if self._iterator_epoch != epoch:
            self._restart_iterators()
            for earlier in range(epoch):
                self._next_epoch(earlier)

        batches_per_rank = math.ceil(
            self._dataset_size / (self._nominal_batch_size * len(self._iterators))
        )
        by_rank = []
        for iterator in self._iterators:
            self._seed_generators_for(epoch)
            by_rank.append(self._take_batches(iterator, batches_per_rank))
        self._iterator_epoch = epoch + 1
        self._check_ranks(by_rank)
        return interleave(by_rank)

    def _restart_iterators(self) -> None:
        """Rewind an infinite sampler to epoch 0, with a separate copy for each rank."""
        template = _copy_sampler(self._sampler)
        ranks = template.num_replicas if _has_ranks(template) else 1
        samplers = [_copy_sampler(template) for _ in range(ranks)]
        if ranks > 1:
            for rank, sampler in enumerate(samplers):
                sampler.rank = rank
        self._iterators = [iter(sampler) for sampler in samplers]
        self._iterator_epoch = 0

    def _take_batches(self, iterator: Iterator[Any], count: int) -> list[Batch]:
        if self._micro_batch_size is None:
            batches = list(itertools.islice(iterator, count))
            return [list(batch) for batch in batches]
        indices = list(itertools.islice(iterator, count * self._micro_batch_size))
        return split_batches(indices, self._micro_batch_size)

    def _ignores_rank(self, by_rank: list[list[Batch]]) -> bool:
        """Return whether the first, second and last ranks have the same samples."""
        first = _sample_keys(by_rank[0])
        second = _sample_keys(by_rank[1])
        last = _sample_keys(by_rank[-1])
        if first == second == last:
            return len(first) > 1

        # Detect a sampler that has a fixed shard, and uses the rank only to shuffle it.
        shard = set(first)
        has_duplicates = len(shard) < len(first)
        if has_duplicates or not _SMALL_SHARD < len(shard) < self._dataset_size:
            return False
        return shard == set(second) == set(last)

    def _check_ranks(self, by_rank: list[list[Batch]]) -> None:
        """Reject a sampler that ignores its ``rank``, which would limit training to one shard."""
        is_first_epoch = self._batches_per_epoch == 0
        if is_first_epoch and len(by_rank) > 1 and self._ignores_rank(by_rank):
            raise UnsupportedInRingMode(
                f"{type(self._sampler).__name__} yields the same samples for every value of its "
                "rank attribute. It selects its shard in the constructor, but a ring worker "
                "computes the batches of several ranks",
                hint=(
                    "select the shard in __iter__ from self.rank and self.num_replicas, as "
                    "DistributedSampler does. If the ranks have the same samples on purpose, "
                    "create the sampler with num_replicas=1 and rank=0"
                ),
            )

    def _seed_generators_for(self, epoch: int) -> int:
        """Seed the global generators for drawing an epoch, and return the seed."""
        seed = xxhash.xxh3_64_intdigest(f"sampler/{self._seed}/{epoch}".encode()) >> 1
        self._seed_all(seed)
        return seed

    def _iterate(self, sampler: Any, epoch: int) -> list[Batch]:
        ReachableGenerators(sampler=sampler).seed(self._seed_generators_for(epoch))
        if self._micro_batch_size is None:
            return [list(batch) for batch in sampler]
        return split_batches(list(sampler), self._micro_batch_size, drop_last=self._drop_last)

    def _draw_all_ranks(self, sampler: DistributedSampler[Any]) -> list[Batch]:
        """Draw the samples of all ranks in one pass.

        Each rank's samples are a strided slice of the result.
        """
        assert self._micro_batch_size is not None
        ranks = sampler.num_replicas
        samples = len(sampler.dataset)  # type: ignore[arg-type]

        sampler.num_replicas = 1
        sampler.rank = 0
        sampler.num_samples = sampler.total_size
        padding = max(0, sampler.total_size - samples)
        return split_by_rank(
            list(sampler), ranks, self._micro_batch_size, padding=padding, drop_last=self._drop_last
        )


def _sampler_order(
    batch_sampler: Any, sampler: Any, samples: int, *, seed: int, seed_all: Callable[[int], None]
) -> tuple[SamplerOrder, int]:
    """Return the `SamplerOrder` for a loader's samplers, and the size of a full micro-batch."""
    if batch_sampler is None:  # Each item of the dataset is a whole batch.
        return SamplerOrder(sampler, 1, samples, drop_last=False, seed=seed, seed_all=seed_all), 1
    if type(batch_sampler) is BatchSampler:
        size = batch_sampler.batch_size
        drop_last = batch_sampler.drop_last
        order = SamplerOrder(
            batch_sampler.sampler, size, samples, drop_last=drop_last, seed=seed, seed_all=seed_all
        )
        return order, size
    order = SamplerOrder(
        batch_sampler, None, samples, drop_last=False, seed=seed, seed_all=seed_all
    )
    return order, max(map(len, order.draw(0).batches))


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


def _has_length(sampler: Any) -> bool:
    try:
        return len(sampler) >= 0
    except (TypeError, NotImplementedError):
        return False


def _has_ranks(sampler: Any) -> bool:
    return all(isinstance(getattr(sampler, name, None), int) for name in ("num_replicas", "rank"))


def _summarize_order(batches: list[Batch]) -> EpochOrder:
    """Return an epoch's batches with a nonzero digest and the number of distinct samples."""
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

    The copy shares the dataset.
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


class _DrawnSamples(NamedTuple):
    order: EpochOrder | None
    position: tuple[int, int]  # The step and the slot.
    ids: tuple[int, ...]


class LoaderBatches(Batches):
    """Provides the micro-batches of a ``DataLoader``.

    Args:
        loader: The script's data loader.
        schedule: The schedule that assigns samples to the micro-batches of each step.
        order: The sample order if a custom sampler determines it, and None otherwise.
    """

    def __init__(
        self, loader: DataLoader[Any], schedule: SampleSchedule, order: SamplerOrder | None
    ) -> None:
        collate = custom_collate(loader)
        super().__init__(loader.dataset, schedule, collate)
        self.order = order
        if order is not None:
            self.first_order = order.draw(0).digest
        self._last_drawn: _DrawnSamples | None = None
        self._load = LoaderFetch(
            loader, _SeededFetch(loader), self._make_request, self._upcoming_keys
        )

    def close(self) -> None:
        """Stop the loader's worker processes."""
        self._load.close()

    def count(self, step: int) -> int:
        """Return the number of samples in the global batch of ``step``."""
        if self.order is None:
            return super().count(step)
        first, end = self.schedule.span(step)
        return sum(len(batch) for batch in self._draw_epoch_of(step).batches[first:end])

    def drawn(self, step: int, /) -> EpochOrder | None:
        """Return the sample order of the step's epoch, if a sampler has already produced it.

        Thread-safe.
        """
        if self.order is None:
            return None
        return self.order.cached(self.schedule.epoch_of(step))

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return the dataset indices of the samples in micro-batch ``slot`` of ``step``.

        If the sampler yields keys that are not integers, their positions in the epoch are returned
        instead.
        """
        if self.order is None:
            return super().samples(step, slot)

        drawn = self.drawn(step)
        cached = self._last_drawn
        if cached is not None and cached.order is drawn and cached.position == (step, slot):
            return cached.ids
        ids = self._sample_ids(drawn, step, slot)
        self._last_drawn = _DrawnSamples(drawn, (step, slot), ids)
        return ids

    def _sample_ids(self, drawn: EpochOrder | None, step: int, slot: int) -> tuple[int, ...]:
        first, end = self.schedule.span(step)
        if drawn is None or not first <= first + slot < end:
            return ()
        batch = drawn.batches[first + slot]
        with suppress(TypeError):
            return tuple(map(operator.index, batch))
        start = sum(map(len, drawn.batches[: first + slot]))
        return tuple(range(start, start + len(batch)))

    def fetch(self, step: int, slot: int) -> Any:
        """Load micro-batch ``slot`` of ``step``, and seed the RNGs for its forward pass."""
        self._last_fetch = self._load(BatchKey(self.schedule.epoch_of(step), step, slot))
        self._seed_forward_pass(step, slot)
        return self._last_fetch.batch

    def begin(self, step: int) -> None:
        """Run the sampler if ``step`` starts a new epoch, and seed the RNGs for the step."""
        if self.order is not None:
            self._draw_epoch_of(step)
        super().begin(step)

    def _draw_epoch_of(self, step: int) -> EpochOrder:
        assert self.order is not None
        return self.order.draw(self.schedule.epoch_of(step))

    def _make_request(self, key: BatchKey) -> BatchRequest:
        _, step, slot = key
        seed = slot_seed(self.schedule.seed, step, slot)
        if self.order is None:
            return BatchRequest(key, seed, self.schedule.slot_samples(step, slot).tolist())
        first, _ = self.schedule.span(step)
        return BatchRequest(key, seed, self._draw_epoch_of(step).batches[first + slot])

    def _upcoming_keys(self, key: BatchKey) -> Iterator[BatchKey]:
        """Yield the keys of the micro-batches that this worker should prefetch after ``key``.

        Prefetching stops at the end of the epoch, because a script may change its dataset between
        epochs.
        """
        end_of_epoch = (key.epoch + 1) * self.schedule.steps_per_epoch
        yield from keys_after(key, end_of_epoch, self.owned)


class _SeededFetch:
    """Loads a micro-batch with its own seed, in the training process or in a loader process."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._dataset = loader.dataset
        self._convert = loader.collate_fn
        self._fetch: Fetch | None = None
        if loader.batch_sampler is not None:
            self._fetch = Fetch(loader.dataset, custom_collate(loader))
        self._generators = ReachableGenerators(dataset=loader.dataset, collate=loader.collate_fn)
        self._has_fetched = False

    def __call__(self, request: BatchRequest) -> Fetched:
        seed_all(request.seed)
        self._generators.seed(request.seed)
        if self._fetch is None:  # Each item of the dataset is a whole batch.
            fetched = Fetched(self._convert(self._dataset[request.items[0]]), 1)
        else:
            fetched = self._fetch(request.items)
        if not self._has_fetched:
            self._has_fetched = True
            self._generators.refresh()
        return fetched


def batches_of_loader(
    loader: DataLoader[Any], *, slots: int, epochs: int, seed: int, steps: int | None = None
) -> LoaderBatches:
    """Return a loader's micro-batches, grouped into steps of ``slots`` micro-batches each.

    The run lasts ``steps`` steps if that is given, and ``epochs`` epochs otherwise.

    Raises:
        UsageError: If the loader has no samples, or if a count is less than 1.
    """
    samples = length_of(loader.dataset)
    generator = loader.generator or getattr(loader.sampler, "generator", None)
    if not seed and isinstance(generator, torch.Generator):
        seed = generator.initial_seed() & SEED_MASK

    size = loader.batch_size
    sampler = loader.sampler
    drawn = None
    if size is not None and _has_default_batching(loader) and _is_permutation(sampler, samples):
        # This order can be computed without storing a list of indices.
        order: Order = "shuffled" if type(sampler) is RandomSampler else "in order"
        left_out = samples % size if loader.drop_last else 0
        schedule = SampleSchedule(
            samples, size, slots, epochs, seed, order=order, left_out=left_out
        )
    else:
        drawn, size = _sampler_order(
            loader.batch_sampler, sampler, samples, seed=seed, seed_all=seed_all
        )
        if drawn.is_infinite and steps is None:
            raise UsageError(
                f"{type(sampler).__name__} is infinite",
                hint="specify the length of the run: ring.steps(loader, steps=…)",
            )
        schedule = SampleSchedule(
            samples, size, slots, epochs, seed, order="drawn", batches=drawn.count
        )

    if steps is not None:
        schedule = schedule.of_steps(steps)
    return LoaderBatches(loader, schedule, drawn)


def custom_collate(loader: DataLoader[Any]) -> Collate | None:
    """Return the loader's collate function, or None if it is torch's default."""
    return None if loader.collate_fn is default_collate else loader.collate_fn


def _has_default_batching(loader: DataLoader[Any]) -> bool:
    batch_sampler = loader.batch_sampler
    return type(batch_sampler) is BatchSampler and batch_sampler.sampler is loader.sampler


def _is_permutation(sampler: Any, samples: int) -> bool:
    if type(sampler) not in (SequentialSampler, RandomSampler):
        return False
    return len(sampler) == samples and not getattr(sampler, "replacement", False)
