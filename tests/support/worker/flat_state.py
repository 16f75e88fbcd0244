"""The state of tracked objects as bytes, in two steps that need nothing in between."""

from __future__ import annotations

from reknit.checkpoint.tensor_layout import Layout
from reknit.runtime.errors import StateError
from reknit.worker.state.serialization import Memory, capture, write
from reknit.worker.state.tracked import Tracked


def describe(tracked: Tracked) -> Layout:
    """Return the layout of the present state; no tensor is copied or changed.

    Raises:
        StateError: as `capture`.
    """
    return capture(tracked).layout


def copy_out(tracked: Tracked, layout: Layout, memory: Memory) -> None:
    """Copy all tensors to their places in `memory`, which has at least `layout.total` bytes.

    May run on another thread while the main thread computes, as long as nothing changes the tensors.

    Raises:
        StateError: the state is not as the layout says any more, or the memory is too small.
    """
    now = capture(tracked)
    if now.layout.entries != layout.entries:
        raise StateError("the tracked state has changed its form since it was described")
    write(now, memory)
