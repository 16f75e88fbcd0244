"""Copies of the state on their way from the main thread to learners.

`CopyWanted` waits in `Exchange.copies` until the main thread is at its step; the main thread answers all that wait with
one `StateCopy`.
"""

from __future__ import annotations

import dataclasses
import threading


@dataclasses.dataclass(frozen=True, slots=True, weakref_slot=True, eq=False)
class StateCopy:
    """A copy of the tracked state at the beginning of `step`."""

    step: int  # the next step to run on it
    chain: int  # result chain before that step
    layout: bytes  # encoded layout (worker.state)
    memory: memoryview  # the flat state
    ledger: bytes  # records not known to be stored (`Pending.export`)
    script: bytes = b""  # The serialized position in a stream.


@dataclasses.dataclass(slots=True, eq=False)
class CopyWanted:
    """A learner's request, waiting for the main thread."""

    at_least: int  # the copy is of this step, or of a later one
    begun: bool = False  # the copy is being made
    done: StateCopy | None = None  # the copy
    failed: str = ""  # why there will be none
    never: bool = False  # nor at any other worker or step


class Copies:
    """What learners wait for."""

    def __init__(self, cv: threading.Condition) -> None:
        self._cv = cv
        self.wanted: list[CopyWanted] = []  # requests that are not answered yet

    def ask(self, wanted: CopyWanted) -> None:
        """A learner asks for a copy."""
        with self._cv:
            self.wanted.append(wanted)
            self._cv.notify_all()

    def withdraw(self, wanted: CopyWanted) -> None:
        """Nobody waits for it any more."""
        with self._cv:
            self.wanted = [c for c in self.wanted if c is not wanted]

    def due(self, step: int) -> bool:
        """True if the state before `step` is to be copied for somebody."""
        return any(not c.begun and step >= c.at_least for c in self.wanted)

    def begin(self, step: int) -> None:
        """A copy of the state before `step` is being made."""
        with self._cv:
            for wanted in self.wanted:
                wanted.begun = wanted.begun or step >= wanted.at_least

    def answer(self, copy: StateCopy | None, failed: str = "", *, never: bool = False) -> None:
        """Answer all learners that can use this copy; None: those whose copy was begun get none, and why.

        `never`: it is no use to ask anybody again: the state cannot travel.
        """
        with self._cv:
            for wanted in self.wanted:
                if copy is None:
                    wanted.failed = failed if wanted.begun and wanted.done is None else ""
                    wanted.never = never
                elif wanted.done is None and copy.step >= wanted.at_least:
                    wanted.done = copy
            self.wanted = [c for c in self.wanted if c.done is None and not c.failed]
            self._cv.notify_all()
