"""Computes the global means of metrics in a fixed order.

The means are therefore bitwise identical for any assignment of micro-batches to workers.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import TypeAlias

Sums: TypeAlias = Mapping[str, tuple[float, float]]
"""The sum and the weight of each metric of one micro-batch, in fp64."""


def ordered_means(batches: Iterable[Sums]) -> dict[str, float]:
    """Return the mean of each metric over all micro-batches, which are added in the given order."""
    return means(add(batches))


def add(batches: Iterable[Sums]) -> dict[str, tuple[float, float]]:
    """Return each metric's sum and weight over the micro-batches that logged it, sorted by name."""
    # The builtin `sum` compensates for rounding since Python 3.12, so its result depends on the
    # version.
    sums: dict[str, tuple[float, float]] = {}
    for batch in batches:
        for name, (total, weight) in batch.items():
            if name in sums:
                previous_total, previous_weight = sums[name]
                sums[name] = (previous_total + total, previous_weight + weight)
            else:
                sums[name] = (total, weight)
    return dict(sorted(sums.items()))


def means(sums: Sums) -> dict[str, float]:
    """Return the mean of each metric: its sum divided by its weight, or NaN if the weight is 0."""
    return {name: _mean(total, weight) for name, (total, weight) in sums.items()}


def _mean(total: float, weight: float) -> float:
    return total / weight if weight else math.nan
