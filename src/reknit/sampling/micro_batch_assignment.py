"""Who computes which slots: contiguous ranges along the ring.

Pure; used by the shards service and, when that is away, by the ring.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence

from reknit.events import Range
from reknit.runtime.errors import UsageError


def split(slots: int, workers: Sequence[str], weights: Sequence[float] | None = None) -> tuple[Range, ...]:
    """Split [0, slots) into contiguous ranges, in the order given, sizes as near to the weights as whole slots allow.

    A worker may get an empty range only when there are more workers than slots (then the last ones get none) or its
    weight is 0. Largest-remainder rounding; ties go to the earlier worker, so the result depends on nothing else.

    Raises:
        UsageError: no workers, or weights of another length or all zero.
    """
    if not workers:
        raise UsageError("a plan needs at least one worker")
    share = list(weights) if weights is not None else [1.0] * len(workers)
    total = sum(share)
    if len(share) != len(workers) or min(share) < 0 or total <= 0:
        raise UsageError(f"weights {share} do not fit {len(workers)} workers")
    ideal = [slots * s / total for s in share]
    enough = slots >= sum(s > 0 for s in share)
    least = [1 if enough and s > 0 else 0 for s in share]
    counts = [max(int(x), m) for x, m in zip(ideal, least, strict=True)]
    order = sorted(range(len(workers)), key=lambda i: (counts[i] - ideal[i], i))
    while sum(counts) < slots:
        for i in order:
            if sum(counts) < slots and share[i] > 0:
                counts[i] += 1
    while sum(counts) > slots:
        more = [j for j in range(len(counts)) if counts[j] > least[j]]
        i = max(more, key=lambda j: (counts[j] - ideal[j], j))
        counts[i] -= 1
    ranges, first = [], 0
    for worker, count in zip(workers, counts, strict=True):
        ranges.append(Range(worker=worker, first=first, end=first + count))
        first += count
    return tuple(ranges)


def shares(slots: int, seconds: Sequence[float]) -> tuple[int, ...]:
    """Return how many slots each worker gets so that the slowest is done soonest; each gets one if there are enough.

    Slot by slot to the worker that would be done first with one more: the optimum for equal slots. Ties go to the
    earlier worker.

    Args:
        slots: of a step.
        seconds: that each worker computes one, above 0.
    """
    counts = [1 if slots >= len(seconds) else 0] * len(seconds)
    done = [((count + 1) * took, i) for i, (count, took) in enumerate(zip(counts, seconds, strict=True))]
    heapq.heapify(done)
    for _ in range(slots - sum(counts)):
        i = done[0][1]
        counts[i] += 1
        heapq.heapreplace(done, ((counts[i] + 1) * seconds[i], i))
    return tuple(counts)


def soonest(slots: int, seconds: Sequence[float]) -> float:
    """Return how long the slowest worker computes in a step that is shared out so."""
    return max(count * took for count, took in zip(shares(slots, seconds), seconds, strict=True))


def covers(ranges: Sequence[Range], slots: int) -> bool:
    """True if the ranges are contiguous in the order given and cover [0, slots)."""
    at = 0
    for r in ranges:
        if r.first != at or r.end < r.first:
            return False
        at = r.end
    return at == slots
