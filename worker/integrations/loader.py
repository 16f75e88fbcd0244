"""Adapts a framework's data loader for ring mode. Each of its batches becomes one micro-batch, in the same order."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator
from typing import Any, Self

from torch.utils.data import DataLoader


class _Batches:
    """Wraps a batch sampler so that ring mode uses its batches unchanged, including an incomplete last batch."""

    def __init__(self, batches: Any, limit: int | None = None) -> None:
        self._batches, self._limit = batches, limit

    def __len__(self) -> int:
        return len(self._batches) if self._limit is None else min(self._limit, len(self._batches))

    def __iter__(self) -> Iterator[list[Any]]:
        return itertools.islice(self._batches, self._limit)

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        """Return a copy of the batch sampler that can be iterated independently but shares the dataset."""
        batches = copy.copy(self._batches)
        if hasattr(batches, "sampler"):
            batches.sampler = copy.copy(batches.sampler)
        return type(self)(batches, self._limit)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch that determines the order of the next iteration."""
        for sampler_ in (self._batches, getattr(self._batches, "sampler", None)):
            if callable(getattr(sampler_, "set_epoch", None)):
                sampler_.set_epoch(epoch)  # type: ignore[union-attr]


def ring_loader(loader: Any, limit: int | None = None) -> DataLoader[Any]:
    """Return a `DataLoader` that yields the batches of `loader`, optionally limited to the first `limit` per epoch."""
    processes: dict[str, Any] = {}
    if loader.num_workers:
        names = ("num_workers", "prefetch_factor", "persistent_workers", "timeout", "worker_init_fn")
        processes = {name: getattr(loader, name) for name in (*names, "multiprocessing_context")}
    return DataLoader(
        loader.dataset,
        batch_sampler=_Batches(loader.batch_sampler, limit),
        collate_fn=loader.collate_fn,
        pin_memory=loader.pin_memory,
        **processes,
    )


def first_batch(loader: DataLoader[Any]) -> Any:
    """Return an example micro-batch that is identical on all workers."""
    ids = range(min(2, len(loader.dataset)))  # type: ignore[arg-type]
    return loader.collate_fn([loader.dataset[i] for i in ids])
