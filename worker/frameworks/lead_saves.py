"""A library's checkpoint is written by the lead. If that dies first, or in the middle, the next lead writes it.

The others stay at that place until they hear that it is on disk: a step later the weights are gone, and the best
checkpoint may be the one that is missing.
"""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from collections.abc import Callable

import psutil

from reknit.core.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.session import once_per_machine
from reknit.worker.session.session import Session
from reknit.worker.torchrun_script.collectives.call_identity import CallsInRing
from reknit.worker.torchrun_script.collectives.each_rank import Nobody, Others
from reknit.worker.torchrun_script.collectives.process_group import Given

_BEGUN, _DONE = 0, 1
_LOOK = 0.05
_PATIENCE = 60.0
"""Seconds for the lead to come to the same place; one that goes by its own clock may never."""


class LeadSaves:
    """See the module.

    Args:
        others: gives who else is at a place of this name; None where that cannot be told.
        leads: True if this worker is the lead now.
    """

    def __init__(self, others: Callable[[str], Others | None], leads: Callable[[], bool]) -> None:
        self._others, self._leads = others, leads
        self._together = True

    @classmethod
    def of(cls, session: Session) -> LeadSaves:
        """For a loop that goes through the ring's steps."""
        calls = CallsInRing(session, size=2, number=1, zero=lambda: session.lead)

        def others(name: str) -> Others | None:
            try:
                return None if session.running is None or session.running.over else calls.others(name)
            except UsageError:  # before the first step, or in a micro-batch
                return None

        return cls(others, lambda: session.lead == session.context.worker)

    def save(self, write: Callable[[], object], *, lead: bool) -> bool:
        """Have it written by one worker; True if that was this one. `lead`: it is, where nobody can be waited for."""
        others = None if sys.exception() else self._others("checkpoint")  # who saves for an error is alone in that
        if others is None or isinstance(others, Nobody):
            if lead:
                write()
            return lead
        deadline = time.monotonic() + _PATIENCE
        while not self._leads():
            if not self._together or 0 in others.known(_DONE):
                return False
            if time.monotonic() > deadline and 0 not in others.known(_BEGUN):
                self._together = False
                script_misuse.tell(
                    "saves apart",
                    "the lead did not come to a checkpoint that this worker came to: from now on one that it is "
                    "writing when it dies is lost. Save by steps or epochs, not by a clock",
                )
            others.wait()
        if 0 in others.known(_DONE):  # by the one before
            return False
        _say(others, _BEGUN)
        write()
        _say(others, _DONE)
        return True


class BehindTheRing:
    """When the run is over there is no bus to wait on; workers of the lead's node can still wait for what it saves."""

    def __init__(self, session: Session) -> None:
        context, world = session.context, session.running.shared.world if session.running else None
        members = world.members if world is not None and not context.alone else ()
        self._lead = next((one.pid for one in members if (one.worker, one.node) == (session.lead, context.node)), 0)
        self._run = f"{context.job}/{context.run}"
        self._counts: Counter[str] = Counter()

    def saved(self, path: str) -> None:
        """This worker is past the call that saves there; returns when the lead is, too, or has ended."""
        self._counts[path] += 1
        name = f"saved {path} {self._counts[path]}"
        if self._lead == os.getpid():
            with once_per_machine.once(name, self._run):
                return
        while self._lead and psutil.pid_exists(self._lead) and not once_per_machine.is_done(name, self._run):
            time.sleep(_LOOK)


def _say(others: Others, number: int) -> None:
    others.give(number, 0, Given("barrier", (), "a checkpoint"))
    others.done()
