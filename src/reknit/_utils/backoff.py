"""The pauses between the attempts of an operation, and between the checks of a condition.

These loops use no retry library, because many run in a worker. Such libraries draw their jitter
from the global generator, which belongs to the script.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator

# The source of all jitter. A draw from the global generator would change the script's numbers.
jitter = random.SystemRandom()


def pauses(first: float, longest: float, *, spread: float = 0.0) -> Iterator[float]:
    """Yield seconds that double up to `longest`, and vary randomly by the share `spread`."""
    pause = first
    while True:
        yield pause * jitter.uniform(1 - spread, 1 + spread)
        pause = min(2 * pause, longest)


def polls(timeout: float, interval: float) -> Iterator[None]:
    """Yield immediately, and then after each sleep of `interval`, until `timeout` has passed."""
    deadline = time.monotonic() + timeout
    yield
    while time.monotonic() < deadline:
        time.sleep(interval)
        yield
