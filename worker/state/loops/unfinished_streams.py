"""Remembers the streams that a loop has left before their end."""

from __future__ import annotations

import weakref
from contextlib import suppress
from typing import Any

from .frames import OpenLoop
from .resizability import is_stateful_stream


class UnfinishedStreams:
    """The set of streams with a ``state_dict()`` whose latest loop was left early, as by ``break``.

    The next loop over such a stream may continue at that position. Its start is then not an epoch
    boundary, at which the world size could change without repeating or omitting samples.

    The references are weak, because deleting a loader must stop its workers. A stream that does not
    support weak references is never a member, so each of its loops counts as a new epoch.
    """

    def __init__(self) -> None:
        # The keys are IDs, because a stream may be unhashable.
        self._streams: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def __contains__(self, iterable: object) -> bool:
        """Return whether a loop has left this object before its end."""
        return id(iterable) in self._streams

    def loop_left(self, loop: OpenLoop) -> None:
        """Remove the loop's stream if it has reached its end, or add it if it was partly read."""
        if loop.is_exhausted or loop.remaining == 0:
            self._streams.pop(id(loop.iterable), None)
        elif loop.frame.consumed and is_stateful_stream(loop.iterable):
            with suppress(TypeError):  # A class with `__slots__` may not support weak references.
                self._streams[id(loop.iterable)] = loop.iterable
