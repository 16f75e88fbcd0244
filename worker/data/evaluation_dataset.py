"""What `ring.evaluate` was given, as a dataset: a loader's samples, each as often as its sampler gives it."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader, IterableDataset, Subset

from reknit.runtime.errors import UnsupportedInRingMode, UsageError

from .batches import Collate
from .loader import loader_batches


def evaluated(data: Any, micro_batch: int | None, collate: Collate | None) -> tuple[Any, int, Collate | None]:
    """Return the dataset, samples of a micro-batch, and the collate function.

    Raises:
        UsageError: a loader over a stream, or over whole batches; nobody said how large a micro-batch is.
    """
    if not isinstance(data, DataLoader):
        if micro_batch is None:
            raise UsageError(
                "ring.evaluate was not told how many samples are measured at once", hint="say micro_batch=…"
            )
        return data, micro_batch, collate
    if isinstance(data.dataset, IterableDataset) or data.batch_sampler is None:
        raise UnsupportedInRingMode(
            "ring.evaluate was given a loader whose samples cannot be shared: a stream, or whole batches",
            hint="give it a dataset with __len__ and __getitem__, or measure on every worker by yourself",
        )
    batches = loader_batches.of(data, slots=1, epochs=1, seed=0)
    dataset, drawn = data.dataset, batches.drawn(0)
    if drawn is not None:
        dataset = Subset(dataset, [index for batch in drawn.batches for index in batch])
    return dataset, micro_batch or batches.course.micro_batch, collate or loader_batches.own_collate(data)
