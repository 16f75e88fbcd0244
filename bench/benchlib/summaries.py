"""Summary statistics for benchmark measurements."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence


def median_and_max(values: Sequence[float], digits: int = 4) -> dict[str, float | None]:
    """Return the median and maximum of `values`. Both are None if there are no values."""
    if not values:
        return {"median": None, "max": None}
    return {"median": round(statistics.median(values), digits), "max": round(max(values), digits)}


def quantiles(values: Sequence[float], at: Sequence[float], digits: int = 1) -> list[float | None]:
    """Return nearest-rank quantiles of `values`, or None for each quantile if there are no values.

    Args:
        values: The measurements, in any order.
        at: The quantiles to compute, each greater than 0 and at most 1.
        digits: The number of decimal places in the results.
    """
    ordered = sorted(values)
    return [
        round(ordered[math.ceil(part * len(ordered)) - 1], digits) if ordered else None
        for part in at
    ]
