"""Helpers that serialize tracked state in two independent steps: describe the layout, then copy the
tensors.
"""

from __future__ import annotations

from reknit._utils.errors import StateError
from reknit.checkpoint.ring_format import Layout
from reknit.worker.ring.replica.flat_state import write
from reknit.worker.ring.replica.serialization import Memory, capture
from reknit.worker.ring.replica.tracked import Tracked


def describe(tracked: Tracked) -> Layout:
    """Return the layout of the current state without copying or changing any tensor.

    Raises:
        StateError: If `capture` cannot serialize the state.
    """
    return capture(tracked).layout


def copy_out(tracked: Tracked, layout: Layout, memory: Memory) -> None:
    """Copy all tensors to their offsets in `memory`, which must have at least `layout.total` bytes.

    This may run on another thread, as long as the tensors do not change.

    Raises:
        StateError: If the state no longer matches the layout, or the memory is too small.
    """
    now = capture(tracked)
    if now.layout.entries != layout.entries:
        raise StateError("the tracked state has changed its layout since it was described")
    write(now, memory)
