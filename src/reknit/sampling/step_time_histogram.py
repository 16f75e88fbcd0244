"""How long steps took, counted by powers of two: a few bytes tell of any number of steps. Pure.

Class k holds what took at most `bound(k)` seconds, and more than half of that. Logs hold these classes.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable

MOST = 22
"""The last class: 2 ** 22 ms are 70 minutes; what takes longer is counted there as well."""


def class_of(seconds: float) -> int:
    """The class of a time in seconds."""
    return min(max(math.ceil(math.log2(seconds * 1000)), 0), MOST) if seconds > 0 else 0


def bound(number: int) -> float:
    """The longest time, in seconds, that belongs to a class."""
    return float(2**number) / 1000


def count(times: Iterable[float]) -> dict[int, int]:
    """Class -> how many of these times, in seconds, belong to it."""
    return dict(sorted(Counter(map(class_of, times)).items()))
