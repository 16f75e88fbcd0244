"""Splits the sample indices from a script's custom sampler into micro-batches."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

Batch = list[Any]
"""The sampler's output for one micro-batch, usually a list of sample indices."""


@dataclasses.dataclass(frozen=True, slots=True)
class EpochOrder:
    """The micro-batches that a script's sampler produced for one epoch, which are identical on all workers."""

    batches: Sequence[Batch]
    digest: int  # Digest of the whole order. Never 0.
    samples: int  # Total number of samples, including repeats.
    distinct: int  # Number of distinct samples, or -1 if they cannot be compared.


def split_batches(indices: Sequence[Any], size: int, *, drop_last: bool = False) -> list[Batch]:
    """Split indices into batches of `size`.

    A smaller last batch is dropped if `drop_last` is set.
    """
    batches = [list(indices[start : start + size]) for start in range(0, len(indices), size)]
    if drop_last:
        return batches[:-1] if batches and len(batches[-1]) < size else batches
    return _merge_singletons(batches) if size > 1 else batches


def split_by_rank(
    indices: Sequence[Any], ranks: int, size: int, *, padding: int = 0, drop_last: bool = False
) -> list[Batch]:
    """Split a distributed sampler's order into batches, ordered by step and then by rank.

    Args:
        indices: The indices of all ranks, in which position `p` belongs to rank `p % ranks`.
        ranks: Number of ranks.
        size: Batch size per rank.
        padding: Number of trailing indices that only pad the ranks to equal length. They are
            dropped.
        drop_last: Whether to drop each rank's last batch if it is incomplete.
    """
    per_rank = len(indices) // ranks
    real = len(indices) - padding
    found: list[Batch] = []
    for start in range(0, per_rank - per_rank % size if drop_last else per_rank, size):
        positions = range(start, min(start + size, per_rank))
        step = [
            list(indices[start * ranks + rank : min(positions.stop * ranks, real) : ranks])
            for rank in range(ranks)
        ]
        non_empty = [batch for batch in step if batch]
        found += _merge_singletons(non_empty) if len(positions) > 1 else non_empty
    return found


def _merge_singletons(batches: list[Batch]) -> list[Batch]:
    """Merge single-sample batches into their neighbors, because batch normalization cannot train on one sample."""
    found: list[Batch] = []
    for batch in batches:
        if found and len(found[-1]) == 1:
            found[-1] += batch
        else:
            found.append(batch)
    if len(found) > 1 and len(found[-1]) == 1:
        last = found.pop()
        found[-1] += last
    return found


def interleave(per_rank: Sequence[Sequence[Batch]]) -> list[Batch]:
    """Interleave the batches of several ranks by step, skipping ranks that have run out of batches."""
    longest = max((len(batches) for batches in per_rank), default=0)
    return [batches[step] for step in range(longest) for batches in per_rank if step < len(batches)]


def rebatch(
    batches: Sequence[Batch], count: int, weight: Callable[[Batch], int] = len
) -> list[Batch]:
    """Return exactly `count` batches, by merging the smallest adjacent batches or splitting the largest ones.

    A sampler that batches by length yields a different number of batches in each epoch, but the
    number of steps is fixed before training, and no sample may be dropped.

    Raises:
        ValueError: If there are fewer than `count` samples.
    """
    found = [list(batch) for batch in batches if batch]
    if sum(map(len, found)) < count:
        raise ValueError(f"cannot split {sum(map(len, found))} samples into {count} batches")
    while len(found) > count:
        at = min(range(len(found) - 1), key=lambda i: (weight(found[i]) + weight(found[i + 1]), i))
        found[at : at + 2] = [found[at] + found[at + 1]]
    while len(found) < count:
        at = max(range(len(found)), key=lambda i: (len(found[i]), -i))
        half = (len(found[at]) + 1) // 2
        found[at : at + 1] = [found[at][:half], found[at][half:]]
    return found
