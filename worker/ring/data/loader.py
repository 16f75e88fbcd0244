"""Provides micro-batches from a map-style ``DataLoader``, with its sampler and worker processes.

The schedule computes the order of torch's default samplers. `SamplerOrder` runs any other sampler.
"""

from __future__ import annotations

import abc
import operator
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    SequentialSampler,
    default_collate,
)

from reknit._utils.errors import UsageError
from reknit.events.common import Order
from reknit.job.sampling.drawn_order import EpochOrder
from reknit.job.sampling.sample_order import (
    CountedSchedule,
    IndexedSchedule,
    SampleSchedule,
    slot_seed,
)

from .batches import Batches, Collate, Fetch, Fetched, Seeder, length_of
from .prefetch import BatchKey, BatchRequest, LoaderFetch, keys_after
from .random_generators import SEED_MASK
from .sampler_order import SamplerOrder


class _DrawnSamples(NamedTuple):
    order: EpochOrder
    position: tuple[int, int]  # The step and the slot.
    ids: tuple[int, ...]


class LoaderBatches(Batches):
    """Loads and prefetches the micro-batches of a ``DataLoader``. Subclasses define the order."""

    def __init__(
        self,
        loader: DataLoader[Any],
        schedule: SampleSchedule,
        *,
        first_order_digest: int | None = None,
    ) -> None:
        collate = custom_collate(loader)
        super().__init__(loader.dataset, schedule, collate, first_order_digest=first_order_digest)
        self._load = LoaderFetch(
            loader, _SeededFetch(loader), self._make_request, self._upcoming_keys
        )

    def close(self) -> None:
        """Stop the loader's worker processes."""
        self._load.close()

    @abc.abstractmethod
    def _dataset_keys(self, step: int, slot: int) -> Sequence[Any]:
        """Return the keys with which a micro-batch is read from the dataset."""

    def _load_slot(self, step: int, slot: int) -> Fetched:
        fetched = self._load(BatchKey(self.schedule.epoch_of(step), step, slot))
        self._seed_forward_pass(step, slot)
        return fetched

    def _make_request(self, key: BatchKey) -> BatchRequest:
        seed = slot_seed(self.schedule.seed, key.step, key.slot)
        return BatchRequest(key, seed, self._dataset_keys(key.step, key.slot))

    def _upcoming_keys(self, key: BatchKey) -> Iterator[BatchKey]:
        """Yield the keys of the micro-batches that this worker should prefetch after ``key``.

        Prefetching stops at the end of the epoch, because a script may change its dataset between
        epochs.
        """
        end_of_epoch = (key.epoch + 1) * self.schedule.steps_per_epoch
        yield from keys_after(key, end_of_epoch, self._expected_slots)


class _DefaultSamplerBatches(LoaderBatches):
    """The micro-batches of a sequential or shuffled loader, whose order the schedule computes."""

    schedule: IndexedSchedule

    def _dataset_keys(self, step: int, slot: int) -> Sequence[Any]:
        indices: list[int] = self.schedule.slot_samples(step, slot).tolist()
        return indices


class _CustomSamplerBatches(LoaderBatches):
    """The micro-batches of a loader whose sampler must run to *draw* the order of each epoch."""

    def __init__(
        self, loader: DataLoader[Any], schedule: SampleSchedule, sampler_order: SamplerOrder
    ) -> None:
        self._sampler_order = sampler_order
        self._last_drawn: _DrawnSamples | None = None
        super().__init__(loader, schedule, first_order_digest=sampler_order.draw(0).digest)

    def count(self, step: int) -> int:
        """Return the number of samples in the global batch of ``step``."""
        first, end = self.schedule.micro_batch_span(step)
        return sum(len(batch) for batch in self._draw_epoch_of(step).batches[first:end])

    def epoch_order(self, step: int, /) -> EpochOrder | None:
        """Return the sample order of the step's epoch, if a sampler has already produced it.

        Thread-safe.
        """
        return self._sampler_order.cached(self.schedule.epoch_of(step))

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return the dataset indices of the samples in micro-batch ``slot`` of ``step``.

        If the sampler yields keys that are not integers, their positions in the epoch are returned
        instead.

        The result is empty if the slot is unused or the epoch's order is not cached. `start` draws
        the order for the training thread. This method must not do so, because the ring thread calls
        it to describe a divergence, and a sampler uses the global RNGs.
        """
        epoch_order = self.epoch_order(step)
        if epoch_order is None:
            return ()
        cached = self._last_drawn
        if cached is not None and cached.order is epoch_order and cached.position == (step, slot):
            return cached.ids
        ids = self._sample_ids(epoch_order, step, slot)
        self._last_drawn = _DrawnSamples(epoch_order, (step, slot), ids)
        return ids

    def _sample_ids(self, epoch_order: EpochOrder, step: int, slot: int) -> tuple[int, ...]:
        first, end = self.schedule.micro_batch_span(step)
        if not 0 <= slot < end - first:
            return ()
        batch = epoch_order.batches[first + slot]
        with suppress(TypeError):
            return tuple(map(operator.index, batch))
        start = sum(map(len, epoch_order.batches[: first + slot]))
        return tuple(range(start, start + len(batch)))

    def start(self, step: int) -> None:
        """Run the sampler if ``step`` starts a new epoch, and seed the RNGs for the step."""
        self._draw_epoch_of(step)
        super().start(step)

    def _draw_epoch_of(self, step: int) -> EpochOrder:
        return self._sampler_order.draw(self.schedule.epoch_of(step))

    def _dataset_keys(self, step: int, slot: int) -> Sequence[Any]:
        first, _ = self.schedule.micro_batch_span(step)
        return self._draw_epoch_of(step).batches[first + slot]


class _SeededFetch:
    """Loads a micro-batch with its own seed, in the training process or in a loader process."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._dataset = loader.dataset
        self._convert = loader.collate_fn
        self._fetch: Fetch | None = None
        if loader.batch_sampler is not None:
            self._fetch = Fetch(loader.dataset, custom_collate(loader))
        self._seeder = Seeder(loader.dataset, loader.collate_fn)

    def __call__(self, request: BatchRequest) -> Fetched:
        self._seeder.seed_data(request.seed)
        if self._fetch is None:  # Each item of the dataset is a whole batch.
            fetched = Fetched(self._convert(self._dataset[request.items[0]]), 1)
        else:
            fetched = self._fetch(request.items)
        self._seeder.after_load()
        return fetched


def batches_of_loader(
    loader: DataLoader[Any], *, slots: int, epochs: int, seed: int, steps: int | None = None
) -> LoaderBatches:
    """Return a loader's micro-batches, grouped into steps of ``slots`` micro-batches each.

    The run lasts ``steps`` steps if that is given, and ``epochs`` epochs otherwise.
    A ``seed`` of 0 is the default of ``ring.steps``, and selects the seed of the loader's generator
    if it has one.

    Raises:
        UsageError: If the loader has no samples, or if a count is less than 1.
    """
    samples = length_of(loader.dataset)
    generator = loader.generator or getattr(loader.sampler, "generator", None)
    if seed == 0 and isinstance(generator, torch.Generator):
        seed = generator.initial_seed() & SEED_MASK

    size = loader.batch_size
    sampler = loader.sampler
    sampler_order = None
    schedule: SampleSchedule
    if size is not None and _has_default_batching(loader) and _is_permutation(sampler, samples):
        # This order can be computed without storing a list of indices.
        order = Order.SHUFFLED if type(sampler) is RandomSampler else Order.SEQUENTIAL
        dropped_samples = samples % size if loader.drop_last else 0
        schedule = IndexedSchedule(
            samples, size, slots, epochs, seed, order=order, dropped_samples=dropped_samples
        )
    else:
        sampler_order = SamplerOrder(loader, samples, seed)
        if sampler_order.is_infinite and steps is None:
            raise UsageError(
                f"{sampler_order.sampler_name} is infinite",
                hint="specify the length of the run: ring.steps(loader, steps=…)",
            )
        schedule = CountedSchedule(
            samples,
            sampler_order.batch_size,
            slots,
            epochs,
            seed,
            order=Order.CUSTOM_SAMPLER,
            micro_batches_per_epoch=sampler_order.count,
        )

    if steps is not None:
        schedule = schedule.of_steps(steps)
    if sampler_order is None:
        return _DefaultSamplerBatches(loader, schedule)
    return _CustomSamplerBatches(loader, schedule, sampler_order)


def custom_collate(loader: DataLoader[Any]) -> Collate | None:
    """Return the loader's collate function, or None if it is torch's default."""
    return None if loader.collate_fn is default_collate else loader.collate_fn


def _has_default_batching(loader: DataLoader[Any]) -> bool:
    batch_sampler = loader.batch_sampler
    return type(batch_sampler) is BatchSampler and batch_sampler.sampler is loader.sampler


def _is_permutation(sampler: Any, samples: int) -> bool:
    if type(sampler) not in (SequentialSampler, RandomSampler):
        return False
    covers_dataset = len(sampler) == len(sampler.data_source) == samples
    return covers_dataset and not getattr(sampler, "replacement", False)
