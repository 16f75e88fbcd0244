"""Assigns the micro-batches of a step to workers, as contiguous index ranges in ring order.

The shards service normally computes the assignment. If that service is unavailable, the workers
compute it themselves.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Sequence

from reknit.events import Range


def split(
    slots: int, workers: Sequence[str], counts: Sequence[int] | None = None
) -> tuple[Range, ...]:
    """Return one range per worker. Their lengths are `counts`, or else as equal as possible."""
    counts = counts or shares(slots, [1.0] * len(workers))
    return tuple(
        Range(worker=worker, first=end - count, end=end)
        for worker, count, end in zip(workers, counts, itertools.accumulate(counts), strict=True)
    )


def shares(slots: int, seconds: Sequence[float]) -> tuple[int, ...]:
    """Return the fastest numbers of micro-batches for workers that need `seconds` for each.

    Each worker gets at least one if there are enough. Each further micro-batch goes to the worker
    that would finish it first, and ties go to the earlier worker.
    """
    minimum = int(slots >= len(seconds))
    counts = [minimum] * len(seconds)
    finish_times = sorted(((minimum + 1) * duration, i) for i, duration in enumerate(seconds))
    for _ in range(slots - sum(counts)):
        _, i = finish_times[0]
        counts[i] += 1
        heapq.heapreplace(finish_times, ((counts[i] + 1) * seconds[i], i))
    return tuple(counts)


def optimal_step_seconds(slots: int, seconds: Sequence[float]) -> float:
    """Return the compute time of a step whose micro-batches are optimally divided."""
    return max(
        count * duration for count, duration in zip(shares(slots, seconds), seconds, strict=True)
    )


def covers(ranges: Sequence[Range], slots: int) -> bool:
    """Return whether the ranges cover all micro-batches in order, without gaps or overlap."""
    covered = 0
    for assigned in ranges:
        if assigned.first != covered or assigned.end < assigned.first:
            return False
        covered = assigned.end
    return covered == slots
