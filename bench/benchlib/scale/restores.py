"""The metadata, the tensor data and the host memory that a rank needs to restore its state."""

from __future__ import annotations

from . import restore_memory, restore_metadata
from .cost import Cost


def measure() -> list[Cost]:
    """Return the costs of this topic."""
    return restore_memory.measure() + restore_metadata.measure()
