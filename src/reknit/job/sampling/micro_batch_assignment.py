"""Assigns the micro-batches of a training step to workers, as contiguous index ranges in ring order.

The shards service normally computes the assignment. If that service is unavailable, the workers
compute it themselves.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence

from reknit._utils.errors import UsageError
from reknit.events import Range


def split(
    slots: int, workers: Sequence[str], weights: Sequence[float] | None = None
) -> tuple[Range, ...]:
    """Divide the `slots` micro-batches of a step into one contiguous range per worker, proportional to `weights`.

    Rounding uses the largest remainder method, and ties go to the earlier worker. A worker gets an
    empty range only if its weight is 0 or there are more workers than micro-batches.

    Raises:
        UsageError: If there are no workers, or the weights are negative, all zero or of the wrong
            length.
    """
    if not workers:
        raise UsageError("a micro-batch assignment needs at least one worker")
    share = list(weights) if weights is not None else [1.0] * len(workers)
    total = sum(share)
    if len(share) != len(workers) or min(share) < 0 or total <= 0:
        raise UsageError(
            f"invalid load balancing weights {share}: expected {len(workers)} non-negative values "
            "with a positive sum"
        )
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
    ranges = []
    first = 0
    for worker, count in zip(workers, counts, strict=True):
        ranges.append(Range(worker=worker, first=first, end=first + count))
        first += count
    return tuple(ranges)


def shares(slots: int, seconds: Sequence[float]) -> tuple[int, ...]:
    """Return the number of micro-batches per worker that minimizes the step time.

    Each worker gets at least one if there are enough. Each further micro-batch goes to the worker
    that would finish it first, which is optimal for micro-batches of equal cost. Ties go to the
    earlier worker.

    Args:
        slots: Number of micro-batches per step.
        seconds: Each worker's compute time per micro-batch, which must be positive.
    """
    counts = [1 if slots >= len(seconds) else 0] * len(seconds)
    done = [
        ((count + 1) * duration, i)
        for i, (count, duration) in enumerate(zip(counts, seconds, strict=True))
    ]
    heapq.heapify(done)
    for _ in range(slots - sum(counts)):
        i = done[0][1]
        counts[i] += 1
        heapq.heapreplace(done, ((counts[i] + 1) * seconds[i], i))
    return tuple(counts)


def optimal_step_seconds(slots: int, seconds: Sequence[float]) -> float:
    """Return the compute time of a step, in seconds, if its micro-batches are optimally divided among the workers."""
    return max(
        count * duration for count, duration in zip(shares(slots, seconds), seconds, strict=True)
    )


def covers(ranges: Sequence[Range], slots: int) -> bool:
    """Return whether the workers' ranges cover all micro-batches of a step in order, without gaps or overlap."""
    at = 0
    for r in ranges:
        if r.first != at or r.end < r.first:
            return False
        at = r.end
    return at == slots
