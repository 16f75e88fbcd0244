"""A virtual clock that runs scheduled callbacks in time order, with ties broken by scheduling
order.

For example, call `clock.after(0.5, callback)` and then `clock.run(until=10.0)`. Callbacks cannot be
canceled, so each callback must check whether it is stale, for example because its node has
restarted.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any


class Clock:
    """A monotonic virtual clock, in seconds, with a queue of scheduled callbacks."""

    __slots__ = ("_heap", "_order", "now")

    def __init__(self) -> None:
        self.now = 0.0
        self._order = 0
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []

    def at(self, when: float, call: Callable[..., object], *args: Any) -> None:
        """Schedule a callback at an absolute time.

        A time in the past is treated as the current time.
        """
        self._order += 1
        heapq.heappush(self._heap, (max(when, self.now), self._order, call, args))

    def after(self, seconds: float, call: Callable[..., object], *args: Any) -> None:
        """Schedule a callback after a delay."""
        self._order += 1
        heapq.heappush(self._heap, (self.now + seconds, self._order, call, args))

    def run(self, until: float) -> None:
        """Run all callbacks that are due by `until`, and advance the clock to that time."""
        heap = self._heap
        while heap and heap[0][0] <= until:
            when, _, call, args = heapq.heappop(heap)
            self.now = when
            call(*args)
        self.now = max(self.now, until)
