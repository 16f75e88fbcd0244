"""Aligns the periodic work of the processes on a host, so that it interrupts the training as rarely as possible."""

from __future__ import annotations


def until_next_period(now: float, interval: float) -> float:
    """Return the seconds from the monotonic time `now` to a multiple of `interval` that is at least half of it away."""
    return 1.5 * interval - (now + interval / 2) % interval
