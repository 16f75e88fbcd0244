"""Determines how many samples a collated micro-batch contains, which is the weight of its loss."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any


def size_of(batch: Any, items: Sequence[Any]) -> int | None:
    """Return how many samples a batch collated from ``items`` has, or None if that is ambiguous.

    A collate function may drop samples, such as unreadable images, and the loss must be weighted
    by the number that remain. If any field of the batch has one entry for each item, no sample was
    dropped. Otherwise, all fields must have the same length. For 8 items, fields with the lengths
    (8, 20) give 8, the lengths (7, 7) give 7, and (7, 20) give None.
    """
    if batch is None:
        return 0
    if isinstance(batch, (tuple, list)):
        item_ids = {id(item) for item in items}
        if all(id(part) in item_ids for part in batch):
            return len(batch)  # The batch is a list of the unchanged samples.

    shapes = {shape for item in items for shape in _shapes(item)}
    return size_from_fields(batch, len(items), shapes)


def size_from_fields(batch: Any, samples: int, shapes: set[tuple[int, ...]]) -> int | None:
    """Apply the rule of `size_of` to a batch for which ``samples`` samples were requested."""
    lengths = {_length(part, samples, shapes) for part in _parts(batch)}
    lengths.discard(None)
    if samples in lengths:
        return samples
    if len(lengths) == 1:
        return lengths.pop()
    return None


def _parts(batch: Any) -> list[Any]:
    if isinstance(batch, (tuple, list)):
        return list(batch)
    if isinstance(batch, Mapping):
        return list(batch.values())
    if hasattr(batch, "shape"):
        return [batch]
    # The batch is an instance of a user-defined class.
    return list(getattr(batch, "__dict__", {}).values())


def _length(part: Any, samples: int, shapes: set[tuple[int, ...]]) -> int | None:
    """Return the number of samples in one field of a batch, or None if it has no length.

    ``shapes`` contains the shapes in the uncollated samples. They distinguish a batch of stacked
    samples from one whose second dimension is the batch dimension.
    """
    shape = getattr(part, "shape", None)
    if shape is None:
        if hasattr(part, "__len__") and not isinstance(part, (str, bytes, Mapping)):
            return len(part)
        return None
    if len(shape) == 0:
        return None
    if len(shape) > 1 and shape[1] == samples and tuple(shape[1:]) not in shapes:
        return samples  # The layout is (time, batch, ...).
    return int(shape[0])


def _shapes(item: Any) -> list[tuple[int, ...]]:
    parts: Iterable[Any]
    if isinstance(item, Mapping):
        parts = item.values()
    elif isinstance(item, (tuple, list)):
        parts = item
    else:
        parts = [item]
    return [tuple(part.shape) for part in parts if hasattr(part, "shape")]


def size_warning(size: int | None, samples: int, missing: int) -> str | None:
    """Return a warning if a batch may contain fewer samples than were requested.

    ``size`` is None if it is unknown, and ``missing`` counts the samples that were None.
    """
    if size == samples:
        return None
    if size is not None:
        return (
            f"a batch contains {size} samples although {samples} were requested, and is weighted "
            "by the number it contains. If the loss is a mean over something else, such as "
            "tokens, pass their count: step.backward(loss, weight=count)"
        )
    if missing:
        return (
            f"the dataset returned None for {missing} of {samples} samples, and the size of the "
            "batch cannot be determined, so it is weighted as a full batch. Pass its size: "
            "step.backward(loss, weight=size)"
        )
    return None
