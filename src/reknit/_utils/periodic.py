"""Aligns the periodic work of a host's processes, so that it rarely interrupts the training."""

from __future__ import annotations


def until_next_period(now: float, interval: float) -> float:
    """Return the seconds from the monotonic time `now` to the next multiple of `interval`.

    A multiple that is less than half an interval away is skipped.
    """
    return 1.5 * interval - (now + interval / 2) % interval
