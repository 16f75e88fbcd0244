"""Derives the checkpoint interval from ``--checkpoint-overhead``."""

from __future__ import annotations

SHORTEST = 10.0
"""The minimum number of seconds between two checkpoints whose interval is derived from their cost."""


def interval_for_overhead(cost: float, share: float) -> float:
    """Return the interval at which checkpoints of ``cost`` seconds take ``share`` of the time, or 0 if unset."""
    return max(SHORTEST, round(cost / share, 1)) if share > 0 else 0.0
