"""Lets a fault scenario observe a running job and inject faults into it."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from benchlib.job import NAME, BenchJob, Log
from harness import waiting
from harness.processes import send_signal
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.home import ProcessId
from reknit.events import Event, JobScaled, Member, StepsCommitted, TargetsSet, WorldChanged

E = TypeVar("E", bound=Event)
WITHIN = 120.0
"""Timeout in seconds for each wait in a fault scenario."""


class DidNotHappen(Exception):
    """Raised if a scenario's fault did not occur as intended."""


@dataclass
class FaultDriver:
    """A running job, with methods to wait for its progress and to inject faults."""

    bus: BusThread
    log: Log
    happened: list[str]
    job: BenchJob
    _requested: int = 0

    @property
    def world(self) -> WorldChanged:
        """The job's latest membership."""
        return self.log.of(WorldChanged)[-1]

    def trains(self, workers: int) -> WorldChanged:
        """Wait until exactly `workers` members have all contributed to a committed step."""

        def check() -> WorldChanged | None:
            world = self.log.of(WorldChanged)[-1] if self.log.of(WorldChanged) else None
            if world is None or world.status != "running" or len(world.members) != workers:
                return None
            committed = self.log.of(StepsCommitted)
            owners = (
                {r.worker for r in committed[-1].ranges if r.end > r.first} if committed else set()
            )
            return world if owners == {m.worker for m in world.members} else None

        return waiting.until(check, f"{workers} training workers", WITHIN)

    def kill(self, member: Member) -> None:
        """Send SIGKILL to a worker."""
        send_signal(signal.SIGKILL, member.pid)

    def kill_part(self, name: str) -> int:
        """Send SIGKILL to the broker, a service or the agent, and return its PID."""
        mark = waiting.until(lambda: self._part(name), name, WITHIN)
        os.kill(mark.pid, signal.SIGKILL)
        waiting.until(lambda: not mark.alive, f"the exit of {name}", WITHIN)
        self.happened.append(f"{name} killed")
        return mark.pid

    def _part(self, name: str) -> ProcessId | None:
        return next(
            (mark for mark in self.job.processes() if mark.what == name and mark.alive), None
        )

    def at_event(
        self, kind: type[E], predicate: Callable[[E], bool], then: Callable[[], None]
    ) -> threading.Event:
        """Call `then` once, as soon as a matching event is received.

        Returns a flag that is set afterward.
        """
        done = threading.Event()

        def on_received(received: Received) -> None:
            if isinstance(received.event, kind) and not done.is_set() and predicate(received.event):
                then()
                done.set()

        self.log.on_event(on_received)
        return done

    def request_workers(self, workers: int) -> None:
        """Request a different number of workers.

        The job ignores a request that repeats the previous one, even if a worker has been drained
        since. In that case, this method first requests one worker fewer, which is not below the
        current count.
        """
        if workers == self._requested:
            targets_before = len(self.log.of(TargetsSet))
            self.bus.publish(NAME, JobScaled(workers=workers - 1))
            waiting.until(
                lambda: len(self.log.of(TargetsSet)) > targets_before,
                "the reduced worker targets",
                WITHIN,
            )
        self._requested = workers
        self.bus.publish(NAME, JobScaled(workers=workers))

    def scale(self, workers: int) -> None:
        """Request a different number of workers, and wait until all of them are training."""
        self.request_workers(workers)
        self.trains(workers)
        self.happened.append(f"scaled to {workers}")
