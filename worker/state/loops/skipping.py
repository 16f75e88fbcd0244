"""Advances a ``DataLoader`` or another iterable to a saved position when a ``state.loop()`` call resumes."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterable, Iterator, Sequence, Sized
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from reknit.worker.state.items import has_state_dict


def length(iterable: object) -> int | None:
    """Return ``len(iterable)``, or ``None`` if the iterable has no length."""
    try:
        return len(iterable) if isinstance(iterable, Sized) else None
    except (TypeError, OverflowError):  # A DataLoader over a stream has a __len__ that raises.
        return None


def generators(iterable: object) -> list[torch.Generator]:
    """Return the ``torch.Generator`` objects that a ``DataLoader`` and its sampler use instead of the global RNG."""
    if not isinstance(iterable, DataLoader):
        return []
    owners = iterable, iterable.sampler, getattr(iterable.batch_sampler, "sampler", None)
    found = [getattr(owner, "generator", None) for owner in owners]
    found.append(getattr(iterable, "synchronized_generator", None))  # Accelerate's loaders shuffle with this one.
    return [generator for generator in found if isinstance(generator, torch.Generator)]


def fingerprint(iterable: object) -> int:
    """Return a hash of a range or of a list of indices or names, or 0 for other iterables.

    The end of a range is not hashed, so that a run can be resumed with more iterations.
    """
    if isinstance(iterable, np.ndarray | torch.Tensor) and iterable.ndim == 1:
        iterable = iterable.tolist()
    if isinstance(iterable, range):
        iterable = iterable.start, iterable.step
    if isinstance(iterable, list | tuple) and all(type(item) in (int, str) for item in iterable):
        return xxhash.xxh3_64_intdigest(ascii(iterable).encode())
    return 0


def saves_position(iterable: object) -> bool:
    """Return whether an iterable saves its own position, as ``StatefulDataLoader`` does."""
    # Accelerate's loaders always have both methods, and say in this attribute whether they work.
    return has_state_dict(iterable) and getattr(iterable, "use_stateful_dataloader", True)


def is_indexed(iterable: object) -> bool:
    """Return whether an iterable supports random access, like a sequence or a loader over a map-style dataset."""
    if isinstance(iterable, DataLoader):
        return not isinstance(iterable.dataset, IterableDataset)
    return isinstance(iterable, Sequence)


def resume_warning(iterable: object) -> str:
    """Return the reason why a data loader may not resume deterministically, or an empty string if there is none."""
    if isinstance(iterable, enumerate | zip):
        return "it hides the sampler and generators of a loader; pass the loader itself, and declare a counter"
    if not isinstance(iterable, DataLoader) or not iterable.num_workers:
        return ""
    if not iterable.in_order:
        return "with in_order=False, the order of the batches depends on timing"
    if iterable.persistent_workers:
        return "with persistent_workers=True, the loader's seed and its workers' generators depend on earlier epochs"
    if saves_position(iterable):
        return "its state does not include the random generators of its worker processes"
    return ""


def skips_without_loading(iterable: Any) -> bool:
    """Return whether :func:`start_at` can skip items without producing them.

    Worker processes must load the skipped batches, because that is the only way to advance their generators.
    """
    if type(iterable) is DataLoader:
        return is_indexed(iterable) and not iterable.num_workers
    return isinstance(iterable, range | list | tuple)


def start_at(iterable: Any, index: int) -> Iterator[Any]:
    """Return an iterator that has already advanced past the first ``index`` items."""
    if not index:
        return iter(iterable)
    if isinstance(iterable, range):
        return iter(iterable[index:])
    if type(iterable) is DataLoader and skips_without_loading(iterable):
        sampler = _Advanceable(iterable.sampler if iterable.batch_sampler is None else iterable.batch_sampler)
        iterator: Iterator[Any] = iter(_with_sampler(iterable, sampler))
        _advance(sampler.iterator, index)
        return iterator
    iterator = iter(iterable)
    _advance(iterator, index)
    return iterator


def can_redistribute(iterable: Any) -> bool:
    """Return whether the rest of a loader's epoch can be redistributed after the world size changes."""
    return type(iterable) is DataLoader and type(iterable.sampler) is DistributedSampler and bool(iterable.batch_size)


def samples_per_step(iterable: Any) -> int:
    """Return the global batch size of a ``DataLoader`` with a ``DistributedSampler``, or 0 for other iterables."""
    return iterable.batch_size * iterable.sampler.num_replicas if can_redistribute(iterable) else 0


def rest_of_epoch(loader: DataLoader[Any], samples_done: int) -> DataLoader[Any]:
    """Return a loader over this rank's share of the samples that follow the first ``samples_done`` of the epoch."""
    sampler = loader.sampler
    assert isinstance(sampler, DistributedSampler)
    assert loader.batch_size is not None
    whole: DistributedSampler[int] = DistributedSampler(sampler.dataset, 1, 0, sampler.shuffle, sampler.seed)
    whole.set_epoch(sampler.epoch)
    rest = list(whole)[samples_done:]
    positions: Any = range(len(rest))
    share: Iterable[int] = DistributedSampler(
        positions, sampler.num_replicas, sampler.rank, shuffle=False, drop_last=sampler.drop_last
    )
    indices = [rest[position] for position in share] if rest else []
    return _with_sampler(loader, BatchSampler(indices, loader.batch_size, loader.drop_last))


class _Advanceable:
    """A sampler wrapper that exposes its current iterator, so that batches can be skipped without loading them."""

    def __init__(self, sampler: Iterable[Any]) -> None:
        self._sampler = sampler
        self.iterator: Iterator[Any] = iter(())

    def __iter__(self) -> Iterator[Any]:
        self.iterator = iter(self._sampler)
        return self.iterator


def _advance(iterator: Iterator[Any], count: int) -> None:
    collections.deque(itertools.islice(iterator, count), maxlen=0)


def _with_sampler(loader: DataLoader[Any], sampler: Iterable[Any]) -> DataLoader[Any]:
    batching: dict[str, Any] = (
        {"sampler": sampler, "batch_size": None} if loader.batch_sampler is None else {"batch_sampler": sampler}
    )
    return DataLoader(
        loader.dataset,
        num_workers=loader.num_workers,
        collate_fn=loader.collate_fn,
        pin_memory=loader.pin_memory,
        timeout=loader.timeout,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        generator=loader.generator,
        prefetch_factor=loader.prefetch_factor,
        in_order=loader.in_order,
        **batching,
    )
