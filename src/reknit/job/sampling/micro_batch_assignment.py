"""Assigns the micro-batches of a step to workers, as contiguous index ranges in ring order.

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
    """Divide the micro-batches of a step into one range per worker, proportional to `weights`.

    Rounding uses the largest remainder method, and ties go to the earlier worker. A worker gets an
    empty range only if its weight is 0 or there are more workers than micro-batches.

    Raises:
        UsageError: If there are no workers, or the weights are negative, all zero or of the wrong
            length.
    """
    if not workers:
        raise UsageError("a micro-batch assignment needs at least one worker")
    weights = list(weights) if weights is not None else [1.0] * len(workers)
    total = sum(weights)
    if len(weights) != len(workers) or min(weights) < 0 or total <= 0:
        raise UsageError(
            f"invalid load balancing weights {weights}: expected {len(workers)} non-negative "
            "values with a positive sum"
        )

    counts = _apportion(slots, weights)
    ranges = []
    first = 0
    for worker, count in zip(workers, counts, strict=True):
        ranges.append(Range(worker=worker, first=first, end=first + count))
        first += count
    return tuple(ranges)


def _apportion(slots: int, weights: Sequence[float]) -> list[int]:
    """Round the proportional numbers of micro-batches to integers whose sum is `slots`."""
    total = sum(weights)
    ideal = [slots * weight / total for weight in weights]
    minimums = [int(weight > 0) for weight in weights]
    if sum(minimums) > slots:
        minimums = [0] * len(weights)
    counts = [max(int(exact), minimum) for exact, minimum in zip(ideal, minimums, strict=True)]

    # Give the remaining micro-batches to the workers that rounding has reduced most.
    by_remainder = sorted(range(len(weights)), key=lambda i: (counts[i] - ideal[i], i))
    while sum(counts) < slots:
        for i in by_remainder:
            if sum(counts) < slots and weights[i] > 0:
                counts[i] += 1

    # The minimums can cause an excess. For example, the ideal counts 3.8, 0.1 and 0.1 become 3, 1
    # and 1 for 4 slots, which this loop corrects to 2, 1 and 1.
    while sum(counts) > slots:
        reducible = [j for j in range(len(counts)) if counts[j] > minimums[j]]
        i = max(reducible, key=lambda j: (counts[j] - ideal[j], j))
        counts[i] -= 1
    return counts


def shares(slots: int, seconds: Sequence[float]) -> tuple[int, ...]:
    """Return the number of micro-batches per worker that minimizes the step time.

    Each worker gets at least one if there are enough. Each further micro-batch goes to the worker
    that would finish it first, which is optimal for micro-batches of equal cost. Ties go to the
    earlier worker.

    Args:
        slots: Number of micro-batches per step.
        seconds: Each worker's compute time per micro-batch, which must be positive.
    """
    minimum = 1 if slots >= len(seconds) else 0
    counts = [minimum] * len(seconds)
    finish_times = [
        ((count + 1) * duration, i)
        for i, (count, duration) in enumerate(zip(counts, seconds, strict=True))
    ]
    heapq.heapify(finish_times)
    for _ in range(slots - sum(counts)):
        i = finish_times[0][1]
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
