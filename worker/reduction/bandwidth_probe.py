"""Measures a bandwidth on all workers together, with transfers of increasing size."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

PROBE_BYTES = (1 << 20, 4 << 20, 16 << 20)
_PROBE_SECONDS = 0.1  # A probe is repeated with the next size until it takes this long.


def measure(
    probe: Callable[[int], bool], all_gather: Callable[[object, Any], list[Any]]
) -> float | None:
    """Return the slowest worker's bytes per second, or None if the probe fails on any worker.

    Args:
        probe: Transfers a number of bytes, and returns whether it has succeeded.
        all_gather: Returns each worker's value, which has the given type.
    """

    def timed(size: int) -> float:
        start = time.monotonic()
        succeeded = probe(size)
        seconds = time.monotonic() - start if succeeded else math.inf
        return float(max(all_gather(seconds, float)))

    for size in PROBE_BYTES:
        seconds = timed(size)
        if seconds >= _PROBE_SECONDS:
            break
    if math.isinf(seconds):
        return None

    # The first attempt includes TCP's slow start, and a single one may be delayed by other
    # work.
    repeated_seconds = timed(size)
    if math.isinf(repeated_seconds):
        return None
    return size / min(seconds, repeated_seconds)
