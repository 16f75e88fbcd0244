"""A framework's loader as the ring takes it: its batches are the slots, in its order."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator
from typing import Any, Self

from torch.utils.data import DataLoader


class _Batches:
    """The batches of a loader; not torch's own class: each is a slot as it is, also the last one of an epoch."""

    def __init__(self, batches: Any, most: int | None = None) -> None:
        self._batches, self._most = batches, most

    def __len__(self) -> int:
        return len(self._batches) if self._most is None else min(self._most, len(self._batches))

    def __iter__(self) -> Iterator[list[Any]]:
        return itertools.islice(self._batches, self._most)

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        """One that can be gone through without a trace in this one; the dataset that samplers hold is shared."""
        batches = copy.copy(self._batches)
        if hasattr(batches, "sampler"):
            batches.sampler = copy.copy(batches.sampler)
        return type(self)(batches, self._most)

    def set_epoch(self, epoch: int) -> None:
        """Draw the order of this epoch next."""
        for one in (self._batches, getattr(self._batches, "sampler", None)):
            if callable(getattr(one, "set_epoch", None)):
                one.set_epoch(epoch)  # type: ignore[union-attr]


def ring_loader(loader: Any, most: int | None = None) -> DataLoader[Any]:
    """A loader whose micro-batches are those of another one, or the first `most` of each epoch."""
    processes: dict[str, Any] = {}
    if loader.num_workers:
        names = ("num_workers", "prefetch_factor", "persistent_workers", "timeout", "worker_init_fn")
        processes = {name: getattr(loader, name) for name in (*names, "multiprocessing_context")}
    return DataLoader(
        loader.dataset,
        batch_sampler=_Batches(loader.batch_sampler, most),
        collate_fn=loader.collate_fn,
        pin_memory=loader.pin_memory,
        **processes,
    )


def first_batch(loader: DataLoader[Any]) -> Any:
    """Some micro-batch, the same on each worker."""
    ids = range(min(2, len(loader.dataset)))  # type: ignore[arg-type]
    return loader.collate_fn([loader.dataset[i] for i in ids])
