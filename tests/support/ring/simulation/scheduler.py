"""Runs threads one at a time, and lets a seed choose which one continues."""

from __future__ import annotations

import dataclasses
import random
import threading
from collections.abc import Callable

_MAX_TURNS = 50_000


class Killed(BaseException):
    """Unwinds the thread of a worker that has died, or whose simulation has ended."""


@dataclasses.dataclass(eq=False)
class Actor:
    """A thread, or an `action` that never blocks and runs whenever it is chosen."""

    is_ready: Callable[[], object]
    speed: float
    action: Callable[[], object] | None = None
    turn: threading.Lock = dataclasses.field(default_factory=threading.Lock)


class Scheduler:
    def __init__(self, rng: random.Random) -> None:
        self.has_ended = False
        self._rng = rng
        self._actors: list[Actor] = []
        self._threads: dict[Actor, threading.Thread] = {}
        self._main = self._current = Actor(lambda: False, 0)
        self._main.turn.acquire()
        self._turns = 0
        self._error: BaseException | None = None

    def whenever(
        self, is_ready: Callable[[], object], action: Callable[[], object], speed: float
    ) -> None:
        self._actors.append(Actor(is_ready, speed, action))

    def spawn(self, function: Callable[[], None], speed: float) -> None:
        actor = Actor(lambda: True, speed)
        actor.turn.acquire()

        def main() -> None:
            actor.turn.acquire()
            try:
                function()
            except BaseException as error:  # noqa: BLE001 - `run` raises it.
                self._error = self._error or error
            self._actors.remove(actor)
            if not self.has_ended:
                self._pass_turn()

        self._actors.append(actor)
        self._threads[actor] = threading.Thread(target=main, daemon=True)
        self._threads[actor].start()

    def wait(self, is_ready: Callable[[], object]) -> None:
        """Let other actors run, at least until a condition holds."""
        if not self.has_ended:
            actor = self._current
            actor.is_ready = is_ready
            self._pass_turn()
            actor.turn.acquire()
        if self.has_ended:
            raise Killed

    def run(self) -> None:
        """Return when no actor is ready, or raise the first exception of any actor."""
        self._pass_turn()
        self._main.turn.acquire()
        self.has_ended = True
        for actor, thread in self._threads.items():
            actor.turn.release()
            thread.join()
        if self._error is not None:
            raise self._error

    def _pass_turn(self) -> None:
        self._current = self._main
        try:
            while not self._error and (ready := [a for a in self._actors if a.is_ready()]):
                self._turns += 1
                assert self._turns < _MAX_TURNS, "livelock"
                (actor,) = self._rng.choices(ready, [actor.speed for actor in ready])
                if actor.action is None:
                    self._current = actor
                    break
                actor.action()
        except Exception as error:  # noqa: BLE001 - `run` raises it.
            self._error = error
        self._current.turn.release()
