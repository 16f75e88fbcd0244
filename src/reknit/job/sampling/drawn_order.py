"""Splits the sample indices from a script's custom sampler into micro-batches."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

Batch = list[Any]
"""The sampler's output for one micro-batch, usually a list of sample indices."""


@dataclasses.dataclass(frozen=True, slots=True)
class EpochOrder:
    """The micro-batches that a script's sampler produced for one epoch on every worker."""

    batches: Sequence[Batch]
    digest: int  # Digest of the whole order. Never 0.
    samples: int  # Total number of samples, including repeats.
    distinct: int  # Number of distinct samples, or -1 if they cannot be compared.


def split_batches(indices: Sequence[Any], size: int, *, drop_last: bool = False) -> list[Batch]:
    """Split indices into batches of `size`.

    A smaller last batch is dropped if `drop_last` is set. Otherwise, a single remaining sample is
    added to the previous batch, which then exceeds `size`.
    """
    batches = [list(indices[start : start + size]) for start in range(0, len(indices), size)]
    if drop_last:
        return [batch for batch in batches if len(batch) == size]
    return _merge_singletons(batches) if size > 1 else batches


def split_by_rank(
    indices: Sequence[Any], ranks: int, size: int, *, padding: int = 0, drop_last: bool = False
) -> list[Batch]:
    """Split a distributed sampler's order into batches, ordered by step and then by rank.

    For example, the indices 0 to 7 for 2 ranks with a size of 2 give `[0, 2]`, `[1, 3]`, `[4, 6]`
    and `[5, 7]`. If the last index is padding, `[5]` is merged into `[4, 6, 5]`, so a batch can
    exceed `size`.

    Args:
        indices: The indices of all ranks, in which position `p` belongs to rank `p % ranks`.
        ranks: Number of ranks.
        size: Batch size per rank.
        padding: Number of trailing indices that only pad the ranks to equal length. They are
            dropped.
        drop_last: Whether to drop each rank's last batch if it is incomplete.
    """
    per_rank = len(indices) // ranks
    unpadded = len(indices) - padding
    batches: list[Batch] = []
    end = per_rank - per_rank % size if drop_last else per_rank
    for start in range(0, end, size):
        stop = min(start + size, per_rank)
        # The positions `[start, stop)` of all ranks are contiguous in the interleaved order.
        step_indices = indices[start * ranks : min(stop * ranks, unpadded)]
        rank_batches = (list(step_indices[rank::ranks]) for rank in range(ranks))
        step = [batch for batch in rank_batches if batch]
        # Merge only the single samples that result from dropping the padding.
        if stop - start > 1:
            step = _merge_singletons(step)
        batches += step
    return batches


def _merge_singletons(batches: list[Batch]) -> list[Batch]:
    """Merge single-sample batches into their neighbors, because batch normalization needs two."""
    merged: list[Batch] = []
    for batch in batches:
        if merged and len(merged[-1]) == 1:
            merged[-1] += batch
        else:
            merged.append(batch)
    if len(merged) > 1 and len(merged[-1]) == 1:
        last = merged.pop()
        merged[-1] += last
    return merged


def interleave(per_rank: Sequence[Sequence[Batch]]) -> list[Batch]:
    """Interleave the batches of several ranks by step, skipping exhausted ranks."""
    longest = max((len(batches) for batches in per_rank), default=0)
    interleaved = []
    for step in range(longest):
        interleaved += [batches[step] for batches in per_rank if step < len(batches)]
    return interleaved


def rebatch(batches: Sequence[Batch], count: int) -> list[Batch]:
    """Return `count` batches, by merging the smallest neighbors or splitting the largest batch.

    A sampler that batches by length yields a different number of batches in each epoch, but the
    number of steps is fixed before training, and no sample may be dropped.

    Raises:
        ValueError: If there are fewer than `count` samples.
    """
    resized = [list(batch) for batch in batches if batch]
    if sum(map(len, resized)) < count:
        raise ValueError(f"cannot split {sum(map(len, resized))} samples into {count} batches")
    while len(resized) > count:
        index = min(
            range(len(resized) - 1), key=lambda i: (len(resized[i]) + len(resized[i + 1]), i)
        )
        resized[index : index + 2] = [resized[index] + resized[index + 1]]
    while len(resized) < count:
        index = max(range(len(resized)), key=lambda i: (len(resized[i]), -i))
        half = (len(resized[index]) + 1) // 2
        resized[index : index + 1] = [resized[index][:half], resized[index][half:]]
    return resized
