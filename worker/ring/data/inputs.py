"""Validates the data passed to ``ring.steps`` and ``ring.evaluate``, and selects its reader."""

from __future__ import annotations

import operator
from itertools import chain
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
)

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.events.common import Order
from reknit.job.sampling.sample_order import (
    ENDLESS,
    IndexedSchedule,
    SampleSchedule,
    require_positive,
)

from .batches import SEED_MASK, Batches, Collate
from .loader import LoaderBatches, custom_collate
from .sampler_order import SamplerBatches
from .stream import StreamBatches


def batches_of(
    data: Any,
    *,
    slots: int,
    epochs: int,
    seed: int,
    micro_batch: int | None = None,
    collate: Collate | None = None,
    steps: int | None = None,
) -> Batches:
    """Create the source of micro-batches from the arguments of ``ring.steps``."""
    if steps is not None:
        require_positive("steps", steps)
    has_batching_options = micro_batch is not None or collate is not None
    if data is None:
        if steps is None:
            raise UsageError(
                "ring.steps requires the number of steps when it is given no dataset",
                hint="use ring.steps(None, steps=…, slots=…) if the script generates its own "
                "batches",
            )
        if has_batching_options or epochs != 1:
            raise UsageError(
                "ring.steps does not accept epochs, micro_batch or collate without a dataset",
                hint="use ring.steps(None, steps=…, slots=…), where slots is the number of "
                "micro-batches per step",
            )
        return Batches(None, IndexedSchedule(steps * slots, 1, slots, 1, seed, Order.GENERATED))

    if isinstance(data, DataLoader):
        if has_batching_options:
            raise UsageError(
                "ring.steps does not accept micro_batch or collate together with a DataLoader",
                hint="remove these arguments: the loader's batch_size is the micro-batch size, and "
                "its collate_fn is used",
            )
    elif _is_stream(data):
        micro_batch = _require_micro_batch(micro_batch)
        require_positive("micro_batch", micro_batch)
        data = DataLoader(data, micro_batch, collate_fn=collate)
    else:
        indexed = IndexedSchedule(
            length_of(data), _require_micro_batch(micro_batch), slots, epochs, seed
        )
        return Batches(data, indexed.of_steps(steps), collate)

    size = data.batch_size
    if _is_stream(data.dataset):
        batches = (steps or ENDLESS) * slots
        epochs = 1 if steps else epochs
        schedule = SampleSchedule(1, size or 1, slots, epochs, seed, Order.STREAM, batches=batches)
        return StreamBatches(data, schedule)

    length = length_of(data.dataset)
    seed = seed_of(data, seed)
    if size is None or not _has_default_sampling(data, length):
        return SamplerBatches(data, length, slots, epochs, seed, steps=steps)
    order = Order.SHUFFLED if type(data.sampler) is RandomSampler else Order.SEQUENTIAL
    dropped = length % size if data.drop_last else 0
    indexed = IndexedSchedule(length, size, slots, epochs, seed, order, dropped)
    return LoaderBatches(data, indexed.of_steps(steps))


def seed_of(loader: DataLoader[Any], seed: int) -> int:
    """Return the seed of the loader's generator, unless the script has passed another seed."""
    generator = loader.generator or getattr(loader.sampler, "generator", None)
    if seed == 0 and isinstance(generator, torch.Generator):  # 0 is the default of `ring.steps`.
        return generator.initial_seed() & SEED_MASK
    return seed


def resolve_eval_inputs(
    data: Any, micro_batch: int | None, collate: Collate | None
) -> tuple[Any, int, Collate | None]:
    """Return the dataset, the micro-batch size and the collate function for ``ring.evaluate``."""
    if not isinstance(data, DataLoader):
        return data, _require_micro_batch(micro_batch, "ring.evaluate"), collate
    dataset = data.dataset
    if _is_stream(dataset) or data.batch_sampler is None:
        raise UnsupportedInRingMode(
            "ring.evaluate cannot split a loader that has an iterable dataset or batch_size=None",
            hint="pass a dataset with __len__ and __getitem__, or run your own evaluation loop on "
            "every worker",
        )
    batches = batches_of(data, slots=1, epochs=1, seed=0)
    if drawn := batches.epoch_order(0):
        dataset = Subset(dataset, list(chain(*drawn.batches)))
    return dataset, micro_batch or batches.schedule.micro_batch, collate or custom_collate(data)


def length_of(dataset: Any, call: str = "ring.steps") -> int:
    """Return the length of the map-style dataset that was passed to ``call``."""
    if not _is_map_style(dataset):
        raise UnsupportedInRingMode(
            f"{type(dataset).__name__} cannot be split by sample: it has no __len__ or no "
            "__getitem__",
            hint=f"pass a map-style dataset to {call}; the samples of an iterable have no indices "
            "that all workers could share",
        )
    if length := len(dataset):
        return length
    raise UsageError(f"the dataset passed to {call} is empty", hint="check its path and filters")


def _require_micro_batch(micro_batch: int | None, call: str = "ring.steps") -> int:
    if micro_batch is None:
        raise UsageError(
            f"{call} requires micro_batch when it is given a dataset",
            hint="pass micro_batch=N, the number of samples in one forward pass",
        )
    return operator.index(micro_batch)


def _is_map_style(dataset: Any) -> bool:
    return hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")


def _is_stream(dataset: Any) -> bool:
    is_only_iterable = hasattr(dataset, "__iter__") and not _is_map_style(dataset)
    return is_only_iterable or isinstance(dataset, IterableDataset)


def _has_default_sampling(loader: Any, length: int) -> bool:
    """Return whether the loader batches a permutation, which the schedule can compute instead."""
    sampler = loader.sampler
    batches = loader.batch_sampler
    is_batched_plainly = type(batches) is BatchSampler and batches.sampler is sampler
    return (
        is_batched_plainly
        and type(sampler) in (SequentialSampler, RandomSampler)
        and len(sampler) == len(sampler.data_source) == length
        and not getattr(sampler, "replacement", False)
    )
