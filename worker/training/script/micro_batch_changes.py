"""What each micro-batch changes of the variables that steer the training: other values on each worker, so refused.

changes.look()                  before a micro-batch is made
changes.begin() … changes.end(step)     around what the script does with it
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator
from typing import Any

from reknit.worker.process import script_misuse

from . import value_snapshot
from .resolve_objects import UNKNOWN, Variable
from .value_snapshot import SCALARS, Tracked

_SURE = 6
"""Micro-batches that have changed a number until it is certain that it is no cache which has yet to settle."""
_ALWAYS = 64
"""Micro-batches that are all looked at; after them one here and there."""


class MicroBatchChanges:
    """Compares variables before and after micro-batches.

    Args:
        variables: gives those that steer the training.
        tracked: gives the tensors that travel anyway.

    Attributes:
        counts: how many micro-batches have changed a number or list.
    """

    def __init__(self, variables: Callable[[], Iterator[Variable]], tracked: Callable[[], Tracked]) -> None:
        self._variables, self._tracked = variables, tracked
        self.counts: collections.Counter[str] = collections.Counter()
        self.caches: set[str] = set()  # paths of what may be a cache: it does not matter who has filled it
        self._slots = self._kept = 0
        self._looks: dict[str, Any] = {}
        self._before: dict[str, Any] = {}
        self._copies: dict[str, Any] = {}
        self._tries = False

    def forget(self) -> None:
        """Hold nothing of the script's any more."""
        self._copies.clear()

    @property
    def early(self) -> bool:
        """All of them are looked at, also before they are made."""
        return self._slots < _ALWAYS

    @property
    def looked_at(self) -> bool:
        """This one is."""
        return bool(self._before)

    def look(self) -> None:
        """A micro-batch will be made next: what that changes is a cache of the dataset's."""
        self._looks = {one.path: value_snapshot.look(one.get()) for one in self._variables()}

    def count(self) -> bool:
        """A micro-batch is handed to the script; True if it is to be looked at."""
        self._slots += 1
        self._before, self._copies = {}, {}
        return self._slots <= _ALWAYS or self._slots & (self._slots - 1) == 0

    def begin(self) -> None:
        """It is looked at from here on."""
        held = {one.path: one.get() for one in self._variables()}
        self._before = {path: value_snapshot.look(value) for path, value in held.items()}
        self.caches |= {path for path, was in self._looks.items() if self._before.get(path, was) != was}
        self._looks = {}
        if self._tries:
            tracked = self._tracked()
            self._copies = {
                path: coded
                for path, value in held.items()
                if not isinstance(value, SCALARS)
                and value_snapshot.held(value, tracked) is value
                and (coded := value_snapshot.encode(value, path, tracked))
            }

    def end(self, step: int) -> bool:
        """The script is done with it.

        Returns:
            True if it has changed a table or list that the loss may depend on (or a cache: it does not matter who has
            filled that), so that it is worth while to compute the micro-batch again: see `put_back`.

        Raises:
            UsageError: early in a run: the loss depends on a number that each micro-batch changes.
        """
        before, self._before = self._before, {}
        kept = False
        for one in self._variables():
            value = one.get()
            was, now = before.get(one.path, UNKNOWN), value_snapshot.look(value)
            if was is UNKNOWN or was is now or was == now:
                continue
            kept = kept or not isinstance(value, SCALARS)
            if not isinstance(value, (*SCALARS, list, collections.deque)):
                self.caches.add(one.path)  # or it may be one
                continue
            self.counts[one.path] += 1
            if self.counts[one.path] >= _SURE and 2 * self.counts[one.path] > self._slots:
                refuse(step, one.path)
        if self._tries and kept:
            self._tries = False
            return bool(self._copies)
        self._kept += kept
        self._tries = self._tries or (kept and self._kept & (self._kept - 1) == 0)
        return False

    def put_back(self) -> str:
        """Make tables and lists what they were before the micro-batch, and name those that it has changed.

        If it comes to another gradient when it is computed again, and to the first one once they are put back, then it
        depends on them.
        """
        names = []
        for one in self._variables():
            if one.path in self._copies:
                value = value_snapshot.decoded(self._copies[one.path], self._tracked())
                if value_snapshot.mark(one.get()) != value_snapshot.mark(value):
                    names.append(one.path)
                    value_snapshot.put(one, value)
        return ", ".join(names)


def refuse(step: int, path: str) -> None:
    """Say that the loss depends on what other micro-batches have left.

    Raises:
        UsageError: early in a run.
    """
    script_misuse.refuse(
        step,
        f"kept {path}",
        f"the training depends on {path}, which each micro-batch changes: a worker goes through its own ones only, "
        "so another number of workers would train something else",
        hint="change it after the loop, from step.loss or step.metrics, or keep it in a buffer of the model",
    )
