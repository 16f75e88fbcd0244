"""Divides the work for a sequence of large results, and gives each member all of them in order.

In a round, each member computes one result, and all exchange them. A member holds the results of
about one round, as under DDP. If a member fails, only the result that it was computing is lost.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container, Sequence
from typing import Any

from reknit.worker.ring.agreement import Report
from reknit.worker.ring.between_steps import meet
from reknit.worker.ring.core import RingCore


class OrderedWork:
    """Call `result` with consecutive numbers, on all members that use ``key``.

    Args:
        compute: Returns the result with a number, which may be beyond the end of the sequence.
    """

    def __init__(self, core: RingCore, key: str, compute: Callable[[int], Any]) -> None:
        self._core = core
        self.key = key
        self._compute = compute
        self._task: int | None = None
        self._width = 1
        self._own: dict[int, Any] = {}  # What some member may still need.
        self._received: dict[int, Any] = {}

    def is_expected(self, number: int) -> bool:
        """Return whether this worker will compute a result, unless the members change."""
        return self._task is not None and (number - self._task) % self._width == 0

    def result(self, number: int) -> Any:
        """Return a result, and forget it."""
        while number not in self._received:
            self._received = {}
            if self._task is not None:
                self._own[self._task] = self._compute(self._task)
            peers = meet(self._core, self.key, parts=self._own, next_part=number)
            parts = {each: part for peer in peers for each, part in peer.parts.items()}
            self._received = {n: parts[n] for n in range(number, _first_missing(number, parts))}
            first, tasks = assign(peers)
            self._own = {each: part for each, part in self._own.items() if each >= first}
            self._task, self._width = tasks.get(self._core.job.worker), len(tasks)
        return self._received.pop(number)


def assign(peers: Sequence[Report]) -> tuple[int, dict[str, int]]:
    """Return the first result that anyone lacks after an exchange, and each member's next task.

    A member that is ahead gets no task, because it no longer has the inputs of earlier results.
    """
    known = {number for peer in peers for number in peer.parts}
    needs = {peer.worker: _first_missing(peer.next_part, known) for peer in peers}
    first = min(needs.values())
    missing = (number for number in itertools.count(first) if number not in known)
    return first, {worker: next(missing) for worker, need in needs.items() if need == first}


def _first_missing(start: int, known: Container[int]) -> int:
    return next(number for number in itertools.count(start) if number not in known)
