"""What one step in many consists of, as the main thread goes through it: told as a trace that all workers share.

A step is told from the result of the one before to its own. The main thread is always at something, so each `mark` ends
a span that begins where the last one ended; only what optimizers do lies within another one.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterable
from typing import Any

LEAST = 10  # steps between two that are told, at the beginning of a run


def is_told(step: int) -> bool:
    """True for 10, 20, … 100, 120, … 1000, 1200, … 10000, 12000 and so on.

    Each worker knows them without asking. Of a run of any length they are few, and the newest is never long ago.
    """
    return step > 0 and step % max(LEAST, 2 * 10 ** (len(str(step)) - 2)) == 0


@dataclasses.dataclass(frozen=True, slots=True)
class Phase:
    """One span; times in nanoseconds since the epoch."""

    name: str
    began: int
    ended: int
    slot: int = -1  # -1: it belongs to none


@dataclasses.dataclass(frozen=True, slots=True)
class StepTold:
    """A step as one worker went through it."""

    step: int
    generation: int
    began: int  # a little before the result of the step before was there, nanoseconds since the epoch
    opens: bool  # this worker tells of the step's beginning: it had the result before first
    phases: tuple[Phase, ...]


class Timeline:
    """The main thread's phases; while no step is told all of it costs a comparison."""

    def __init__(self, tell: Callable[[StepTold], None], optimizers: Iterable[Any] = ()) -> None:
        self._tell = tell
        self._step = self._slot = -1  # that is told, that is computed; -1: none is
        self._phases: list[Phase] = []
        self._began = self._last = self._stepping = 0
        self._hooks = [optimizer.register_step_pre_hook(self._steps) for optimizer in optimizers]
        self._hooks += [optimizer.register_step_post_hook(self._stepped) for optimizer in optimizers]

    def mark(self, name: str) -> None:
        """What the main thread did since the last mark was this."""
        if self._step >= 0:
            now = time.time_ns()
            self._phases.append(Phase(name, self._last, now, self._slot))
            self._last = now

    def fetched(self, slot: int) -> None:
        """The data of a slot are there: the script gets them now."""
        self._slot = slot
        self.mark("step.data")

    def computed(self) -> None:
        """The script is done with a slot; if it has not said where backward began, all of it is one phase."""
        if self._phases and self._phases[-1].name == "step.data":
            self.mark("step.compute")
        self._slot = -1

    def result(self, step: int, generation: int, *, opens: bool) -> None:
        """A step's result is there: tell of it, if it is one of those, and begin with the next."""
        if self._step == step >= 0 and any(phase.slot >= 0 for phase in self._phases):
            self.mark("step.reduce")
            # threads of others may have taken that result a moment sooner, and nothing is to lie before the root
            early = (self._last - self._began) // 20
            self._tell(StepTold(step, generation, self._began - early, opens, tuple(self._phases)))
        self._step, self._phases = -1, []
        if is_told(step + 1):
            self._step = step + 1
            self._began = self._last = time.time_ns()

    def close(self) -> None:
        """Listen no more."""
        while self._hooks:
            self._hooks.pop().remove()

    def _steps(self, *_: object) -> None:
        if self._step >= 0:
            self._stepping = time.time_ns()

    def _stepped(self, *_: object) -> None:
        if self._step >= 0:
            self._phases.append(Phase("step.optimizer", self._stepping, time.time_ns()))
