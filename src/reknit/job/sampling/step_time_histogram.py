"""A compact histogram of step durations with power-of-two buckets.

Bucket `k` counts the durations above `bound(k) / 2` and up to `bound(k)` seconds.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable

LAST_BUCKET = 22
"""Index of the last bucket of the step time histogram, which ends at 70 minutes and also counts
longer steps.
"""


def bucket_index(seconds: float) -> int:
    """Return the histogram bucket for a duration in seconds."""
    if seconds > 0:
        exponent = math.ceil(math.log2(seconds * 1000))
        return min(max(exponent, 0), LAST_BUCKET)
    return 0


def bound(number: int) -> float:
    """Return the upper bound in seconds of a bucket of the step time histogram."""
    return float(2**number) / 1000


def count(times: Iterable[float]) -> dict[int, int]:
    """Return the histogram of durations in seconds, as a mapping from buckets to counts."""
    return dict(sorted(Counter(map(bucket_index, times)).items()))
