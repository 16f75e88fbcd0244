"""The samples of an epoch as a sampler draws them, cut into micro-batches; pure.

cut(indices, 32)                     one sampler: batch after batch
of_ranks(indices, 8, 32, padding=3)  a distributed one: step after step, in each the batch of every process
fit(batches, 40)                     as many as the first epoch had: the steps of a run are known before it begins
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

Batch = list[Any]
"""What a sampler gives for one micro-batch: mostly numbers of samples."""


@dataclasses.dataclass(frozen=True, slots=True)
class Drawn:
    """One epoch's order, as all workers have it."""

    batches: Sequence[Batch]
    digest: int  # of all of it, never 0
    samples: int  # in all batches
    distinct: int  # samples among them that are not the same; -1: they cannot be compared


def cut(indices: Sequence[Any], size: int, *, drop_last: bool = False) -> list[Batch]:
    """Cut an order into batches of one size; the last may be smaller, or is dropped then."""
    batches = [list(indices[begin : begin + size]) for begin in range(0, len(indices), size)]
    if drop_last:
        return batches[:-1] if batches and len(batches[-1]) < size else batches
    return _none_alone(batches) if size > 1 else batches


def of_ranks(
    indices: Sequence[Any], ranks: int, size: int, *, padding: int = 0, drop_last: bool = False
) -> list[Batch]:
    """Cut the order that several processes share into their batches: those of the first step, then of the second.

    Args:
        indices: of all processes: the one at place p belongs to process p % ranks.
        ranks: number of processes.
        size: samples in a batch of one process.
        padding: so many at the end are there only to give each process equally many: they are left out.
        drop_last: a last batch that is smaller is dropped, in each process.
    """
    each = len(indices) // ranks
    real = len(indices) - padding
    found: list[Batch] = []
    for begin in range(0, each - each % size if drop_last else each, size):
        places = range(begin, min(begin + size, each))
        step = [list(indices[begin * ranks + rank : min(places.stop * ranks, real) : ranks]) for rank in range(ranks)]
        held = [batch for batch in step if batch]
        found += _none_alone(held) if len(places) > 1 else held
    return found


def _none_alone(batches: list[Batch]) -> list[Batch]:
    """Batch norm cannot train on one sample: those that are left alone at the end go together."""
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


def interleave(each: Sequence[Sequence[Batch]]) -> list[Batch]:
    """The batches of several processes, step after step; one that has fewer is left out at the end."""
    longest = max((len(batches) for batches in each), default=0)
    return [batches[step] for step in range(longest) for batches in each if step < len(batches)]


def fit(batches: Sequence[Batch], count: int, weight: Callable[[Batch], int] = len) -> list[Batch]:
    """Make it so many batches: the smallest neighbours are joined, or the largest ones are halved.

    A sampler that fills batches by length gives some more or less in each epoch, and no sample may be lost for that.

    Raises:
        ValueError: there are fewer samples than batches to be made.
    """
    found = [list(batch) for batch in batches if batch]
    if sum(map(len, found)) < count:
        raise ValueError(f"{sum(map(len, found))} samples are fewer than {count} batches")
    while len(found) > count:
        at = min(range(len(found) - 1), key=lambda i: (weight(found[i]) + weight(found[i + 1]), i))
        found[at : at + 2] = [found[at] + found[at + 1]]
    while len(found) < count:
        at = max(range(len(found)), key=lambda i: (len(found[i]), -i))
        half = (len(found[at]) + 1) // 2
        found[at : at + 1] = [found[at][:half], found[at][half:]]
    return found
