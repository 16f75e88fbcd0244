"""Provides micro-batches from a map-style ``DataLoader``, using its sampler, batch size and worker processes.

All workers must use the same sample order, regardless of when they join the job. ``SamplerOrder``
therefore iterates over a copy of the sampler, with a seed that depends only on the epoch. If the
script modifies its sampler between epochs, the change applies to the next epoch.
"""

from __future__ import annotations

import copy
import itertools
import operator
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from typing import Any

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
from .prefetch import AHEAD, BatchRequest, Key, LoaderFetch
from .random_generators import ReachableGenerators

_KEPT = 2
"""Number of epochs whose order is cached: the current one, and the previous one for steps that are
still in progress.
"""


_FEW = 8
_ENDLESS = 4
"""A sampler without a length is treated as infinite if it yields more than this multiple of the
dataset's size.
"""


class SamplerOrder:
    """Groups the indices from a sampler into the micro-batches of each epoch.

    Only `known` is thread-safe.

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
        self._size = size
        self._drop_last = drop_last
        self._seed = seed
        self._seed_all = seed_all
        self._epochs: dict[int, EpochOrder] = {}
        self._count = 0
        self._samples = samples
        self._batch = size or 1
        self._iterators: tuple[int, list[Iterator[Any]]] = (-1, [])
        # Whether the sampler is infinite.
        self.endless = not _has_length(sampler) and self._is_infinite()
        self._count = len(self.draw(0).batches)
        if not self._count:
            raise UsageError(
                f"{type(sampler).__name__} yields no samples",
                hint="check the length of the sampler and drop_last",
            )

    @property
    def count(self) -> int:
        """The number of micro-batches in each epoch."""
        return self._count

    def known(self, epoch: int) -> EpochOrder | None:
        """Return the cached sample order of an epoch, or None if it is not cached. Thread-safe."""
        return self._epochs.get(epoch)

    def draw(self, epoch: int) -> EpochOrder:
        """Return the sample order of an epoch, running the sampler if necessary.

        Raises:
            UsageError: If the epoch has fewer samples than the first epoch has micro-batches.
        """
        known = self._epochs.get(epoch)
        if known is not None:
            return known
        # DistributedSampler has its own generator, so it leaves the global ones unchanged.
        with (
            nullcontext()
            if type(self._sampler) is DistributedSampler and self._size
            else preserve_rng()
        ):
            batches = self._next_epoch(epoch) if self.endless else self._batches(epoch)
        if self._count and len(batches) != self._count:
            try:
                batches = rebatch(batches, self._count)
            except ValueError as error:
                raise UnsupportedInRingMode(
                    f"{type(self._sampler).__name__} yields too few samples in this epoch: {error}",
                    hint="all epochs of a run must have the same number of steps",
                ) from error
        drawn = _summarize_order(batches)
        self._epochs = {e: d for e, d in self._epochs.items() if abs(e - epoch) < _KEPT} | {
            epoch: drawn
        }
        return drawn

    def _batches(self, epoch: int) -> list[Batch]:
        sampler_copy = _copy(self._sampler)
        shared = _find_distributed(sampler_copy)
        if shared is None:
            return self._iterate(_set_epoch(sampler_copy, epoch), epoch)
        if (
            shared is sampler_copy
            and self._size is not None
            and type(sampler_copy).__iter__ is DistributedSampler.__iter__
        ):
            return self._distributed(_set_epoch(sampler_copy, epoch))
        each = []
        for rank in range(shared.num_replicas):
            one = _copy(sampler_copy)
            (one if shared is sampler_copy else one.sampler).rank = rank
            # The rank is set first, because some samplers select their shard in set_epoch.
            _set_epoch(one, epoch)
            each.append(self._iterate(one, epoch))
        self._check_ranks(each)
        return interleave(each)

    def _is_infinite(self) -> bool:
        most = _ENDLESS * self._samples + 1000
        with preserve_rng():
            self._seed_all(0)
            given = itertools.islice(_copy(self._sampler), most)
            if self._size is None:
                self._batch = max(1, len(next(given, ())))
            return sum(1 for _ in given) >= most - 1

    def _next_epoch(self, epoch: int) -> list[Batch]:
        """Take one epoch of batches from an infinite sampler, first skipping earlier epochs if necessary."""
        if self._iterators[0] != epoch:
            sampler_copy = _copy(self._sampler)
            each = [
                _copy(sampler_copy)
                for _ in range(sampler_copy.num_replicas if _has_ranks(sampler_copy) else 1)
            ]
            for rank, one in enumerate(each):
                if len(each) > 1:
                    one.rank = rank
            self._iterators = 0, [iter(one) for one in each]
            for earlier in range(epoch):
                self._next_epoch(earlier)
        batches = -(-self._samples // (self._batch * len(self._iterators[1])))
        count = batches * (self._size or 1)
        found = []
        for iterator in self._iterators[1]:
            self._seed_for(epoch)
            taken = list(itertools.islice(iterator, count))
            found.append(
                [list(batch) for batch in taken]
                if self._size is None
                else split_batches(taken, self._batch)
            )
        self._iterators = epoch + 1, self._iterators[1]
        self._check_ranks(found)
        return interleave(found)

    def _check_ranks(self, each: list[list[Batch]]) -> None:
        """Raise an error if the sampler ignores its ``rank``, since training would then use only one rank's samples."""
        if len(each) < 2 or self._count:
            return
        first, *others = (
            list(itertools.chain.from_iterable(one)) for one in (each[0], each[1], each[-1])
        )
        if all(repr(one) == repr(first) for one in others):
            ignores_rank = len(first) > 1
        else:  # Detect a sampler that has a fixed shard, and uses the rank only to shuffle it.
            share = set(map(repr, first))
            ignores_rank = _FEW < len(share) == len(first) < self._samples
            ignores_rank = ignores_rank and all(set(map(repr, one)) == share for one in others)
        if ignores_rank:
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

    def _seed_for(self, epoch: int) -> int:
        seed = xxhash.xxh3_64_intdigest(f"sampler/{self._seed}/{epoch}".encode()) >> 1
        self._seed_all(seed)
        return seed

    def _iterate(self, sampler: Any, epoch: int) -> list[Batch]:
        ReachableGenerators(sampler=sampler).seed(self._seed_for(epoch))
        if self._size is None:
            return [list(batch) for batch in sampler]
        return split_batches(list(sampler), self._size, drop_last=self._drop_last)

    def _distributed(self, sampler: DistributedSampler[Any]) -> list[Batch]:
        """Draw the samples of all ranks in one pass.

        Each rank's samples are a strided slice of the result.
        """
        ranks, samples = sampler.num_replicas, len(sampler.dataset)  # type: ignore[arg-type]
        sampler.num_replicas, sampler.rank, sampler.num_samples = 1, 0, sampler.total_size
        assert self._size is not None
        padding = max(0, sampler.total_size - samples)
        return split_by_rank(
            list(sampler), ranks, self._size, padding=padding, drop_last=self._drop_last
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


def _set_epoch(sampler: Any, epoch: int) -> Any:
    for one in (
        sampler,
        getattr(sampler, "sampler", None),
        getattr(sampler, "batch_sampler", None),
    ):
        if callable(getattr(one, "set_epoch", None)):
            one.set_epoch(epoch)  # type: ignore[union-attr]
    return sampler


def _find_distributed(sampler: Any) -> Any:
    return next(
        (one for one in (sampler, getattr(sampler, "sampler", None)) if _has_ranks(one)), None
    )


def _has_length(sampler: Any) -> bool:
    try:
        return len(sampler) >= 0
    except (TypeError, NotImplementedError):
        return False


def _has_ranks(sampler: Any) -> bool:
    return all(isinstance(getattr(sampler, name, None), int) for name in ("num_replicas", "rank"))


def _summarize_order(batches: list[Batch]) -> EpochOrder:
    flat = list(itertools.chain.from_iterable(batches))
    sizes = np.fromiter(map(len, batches), np.int64, len(batches)).tobytes()
    # The sampler may yield names or (index, size) pairs instead of integers.
    with suppress(ValueError, TypeError, OverflowError):
        ids = np.array(flat)
        if ids.ndim == 1 and ids.dtype.kind in "iu":
            ids = ids.astype(np.int64)
            # `np.unique` is much slower.
            distinct = 1 + int(np.count_nonzero(np.diff(np.sort(ids))))
            return EpochOrder(
                batches, xxhash.xxh3_64_intdigest(ids.tobytes() + sizes) or 1, len(flat), distinct
            )
    digest = content_digest.digest(flat)
    try:
        distinct = len(set(flat))
    except TypeError:
        distinct = -1
    return EpochOrder(
        batches, xxhash.xxh3_64_intdigest(sizes, seed=digest) or 1, len(flat), distinct
    )


def _copy(sampler: Any) -> Any:
    """Copy a sampler so that iterating over it leaves the original unchanged.

    The copy shares the dataset.
    """
    if type(sampler) is DistributedSampler:  # It holds only numbers and the dataset.
        return copy.copy(sampler)
    memo: dict[int, Any] = {}
    todo = [sampler]
    looked = 0
    while todo and looked < 16:  # Samplers can be nested, and each of them may hold a dataset.
        one = todo.pop()
        looked = looked + 1
        for value in vars(one).values() if hasattr(one, "__dict__") else ():
            if isinstance(value, torch.utils.data.Sampler) or callable(
                getattr(value, "set_epoch", None)
            ):
                todo.append(value)
            elif callable(getattr(value, "__getitem__", None)) and not isinstance(
                value, (list, dict, tuple, np.ndarray, torch.Tensor)
            ):
                memo[id(value)] = value
    try:
        return copy.deepcopy(sampler, memo)
    except Exception:  # noqa: BLE001 - a sampler that holds an open file, for example, has no deep copy
        return copy.copy(sampler)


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
        self.first_order = order.draw(0).digest if order is not None else 0
        self._named: tuple[EpochOrder | None, tuple[int, int], tuple[int, ...]] = None, (-1, -1), ()
        whole = loader.batch_sampler is None
        self._load = LoaderFetch(
            loader,
            _Fetch(loader.dataset, loader.collate_fn, collate, whole),
            self._wanted,
            self._ahead,
        )

    def close(self) -> None:
        """Stop the loader's worker processes."""
        self._load.close()

    def count(self, step: int) -> int:
        """Return the number of samples in the global batch of ``step``."""
        if self.order is None:
            return super().count(step)
        return sum(map(len, self._drawn(step).batches[slice(*self.schedule.span(step))]))

    def drawn(self, step: int, /) -> EpochOrder | None:
        """Return the sample order of the step's epoch, if a sampler has already produced it.

        Thread-safe.
        """
        return None if self.order is None else self.order.known(self.schedule.epoch_of(step))

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return the dataset indices of the samples in micro-batch ``slot`` of ``step``.

        If the sampler yields keys that are not integers, their positions in the epoch are returned
        instead.
        """
        if self.order is None:
            return super().samples(step, slot)
        drawn = self.drawn(step)
        known = self._named
        if known[0] is not drawn or known[1] != (step, slot):
            known = self._named = drawn, (step, slot), self._names(drawn, step, slot)
        return known[2]

    def _names(self, drawn: EpochOrder | None, step: int, slot: int) -> tuple[int, ...]:
        first, end = self.schedule.span(step)
        if drawn is None or not first <= first + slot < end:
            return ()
        batch = drawn.batches[first + slot]
        with suppress(TypeError):
            return tuple(map(operator.index, batch))
        start = sum(map(len, drawn.batches[: first + slot]))
        return tuple(range(start, start + len(batch)))

    def fetch(self, step: int, slot: int) -> Any:
        """Load micro-batch ``slot`` of ``step``, and seed the random number generators for its forward pass."""
        self._last_fetch = self._load((self.schedule.epoch_of(step), step, slot))
        self.seed_all(slot_seed(self.schedule.seed, step, slot) ^ 1)
        return self._last_fetch.batch

    def begin(self, step: int) -> None:
        """Run the sampler if ``step`` starts a new epoch, and seed the random number generators for the step."""
        if self.order is not None:
            self._drawn(step)
        super().begin(step)

    def _drawn(self, step: int) -> EpochOrder:
        assert self.order is not None
        return self.order.draw(self.schedule.epoch_of(step))

    def _wanted(self, key: Key) -> BatchRequest:
        _, step, slot = key
        seed = slot_seed(self.schedule.seed, step, slot)
        if self.order is None:
            return BatchRequest(key, seed, self.schedule.slot_samples(step, slot).tolist())
        return BatchRequest(
            key, seed, self._drawn(step).batches[self.schedule.span(step)[0] + slot]
        )

    def _ahead(self, key: Key) -> Iterator[Key]:
        """Yield the keys of the micro-batches that this worker should prefetch after ``key``.

        Prefetching stops at the end of the epoch, because a script may change its dataset between
        epochs.
        """
        epoch, now, _ = key
        for step in range(now, min(now + AHEAD, (epoch + 1) * self.schedule.steps_per_epoch)):
            yield from (one for slot in self.owned(step) if (one := (epoch, step, slot)) > key)


class _Fetch:
    """Loads one micro-batch with its own random seed, in the training process or in a data loader process."""

    def __init__(self, dataset: Any, convert: Any, collate: Any, whole: bool) -> None:
        self._dataset = dataset
        self._convert = convert
        self._fetch = None if whole else Fetch(dataset, collate)
        self._own = ReachableGenerators(dataset=dataset, collate=convert)
        self._fetched = False

    def __call__(self, wanted: BatchRequest) -> Fetched:
        seed_all(wanted.seed)
        self._own.seed(wanted.seed)
        if self._fetch is None:  # Each item of the dataset is a whole batch.
            found = Fetched(self._convert(self._dataset[wanted.items[0]]), 1)
        else:
            found = self._fetch(wanted.items)
        if not self._fetched:
            self._fetched = True
            self._own.refresh()
        return found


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
        seed = generator.initial_seed() & 0x7FFFFFFFFFFFFFFF
    stock = (
        type(loader.batch_sampler) is BatchSampler
        and loader.batch_sampler.sampler is loader.sampler
    )
    size = loader.batch_size
    sampler = loader.sampler
    # This order can be computed without storing a list of indices.
    if stock and size is not None and _is_permutation(sampler, samples):
        order: Order = "shuffled" if type(sampler) is RandomSampler else "in order"
        left_out = samples % size if loader.drop_last else 0
        schedule = SampleSchedule(
            samples, size, slots, epochs, seed, order=order, left_out=left_out
        )
        return LoaderBatches(loader, schedule if steps is None else schedule.of_steps(steps), None)
    drawn, size = _sampler_order(
        loader.batch_sampler, sampler, samples, seed=seed, seed_all=seed_all
    )
    if drawn.endless and steps is None:
        raise UsageError(
            f"{type(sampler).__name__} is infinite",
            hint="specify the length of the run: ring.steps(loader, steps=…)",
        )
    schedule = SampleSchedule(
        samples, size, slots, epochs, seed, order="drawn", batches=drawn.count
    )
    return LoaderBatches(loader, schedule if steps is None else schedule.of_steps(steps), drawn)


def custom_collate(loader: DataLoader[Any]) -> Collate | None:
    """Return the loader's collate function, or None if it is torch's default."""
    return None if loader.collate_fn is default_collate else loader.collate_fn


def _is_permutation(sampler: Any, samples: int) -> bool:
    kinds = (SequentialSampler, RandomSampler)
    return (
        type(sampler) in kinds
        and len(sampler) == samples
        and not getattr(sampler, "replacement", False)
    )
