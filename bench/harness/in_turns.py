"""Runs that are compared take turns: one has the machine for a second while all processes of the others are stopped.

The speed of a virtual machine wanders by a fifth within a minute, so two runs one after the other tell nothing about a
twentieth. What a run does by the clock (heartbeats, copies of the state) is due after each stop, and counts against it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import signal
import time
from collections.abc import Callable, Sequence

from harness.job import NotInTime
from harness.offspring import Offspring

TURN = 1.0
"""Seconds."""


@dataclasses.dataclass
class Contender:
    """One run, with all of its processes."""

    offspring: Offspring
    ended: Callable[[], bool]
    stops: list[tuple[float, float]] = dataclasses.field(default_factory=list)  # wall times, from and to
    _stopped: list[int] = dataclasses.field(default_factory=list)
    _since = 0.0

    def own_time(self, wall: float) -> float:
        """A wall time by a clock that stands still while this run does."""
        return wall - sum(min(end, wall) - begin for begin, end in self.stops if begin < wall)

    def stop(self) -> None:
        """The oldest first, and they go on last: nobody sees a child of its own stopped."""
        if not self._stopped:
            self._stopped = self.offspring.alive()
            _send(self._stopped, signal.SIGSTOP)
            self._since = time.time()

    def go_on(self) -> None:
        """See `stop`."""
        if self._stopped:
            self.stops.append((self._since, time.time()))
            _send(self._stopped[::-1], signal.SIGCONT)
            self._stopped = []


def take_turns(runs: Sequence[Contender], within: float) -> None:
    """Until all have ended.

    Raises:
        NotInTime: they have not, after so many seconds.
    """
    deadline = time.monotonic() + within
    try:
        for run in itertools.takewhile(lambda _: not all(one.ended() for one in runs), itertools.cycle(runs)):
            if time.monotonic() > deadline:
                raise NotInTime(f"the runs have not ended within {within:.0f} s")
            if run.ended():
                continue
            for other in runs:
                if other is not run:
                    other.stop()
            run.go_on()
            time.sleep(TURN)
    finally:
        for run in runs:
            run.go_on()


def _send(pids: Sequence[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
