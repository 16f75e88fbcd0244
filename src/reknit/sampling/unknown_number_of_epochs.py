"""Runs whose script alone knows how many epochs there are: their course has more than anybody trains."""

from __future__ import annotations

EPOCHS = 1_000_000


def is_open(epochs: int) -> bool:
    """True if nobody has said when a run of so many epochs is over."""
    return epochs >= EPOCHS
