"""Records the phases of sampled steps as spans. All workers add their spans of a step to the same trace.

A step's trace starts with the result of the previous step and ends with its own result. The training thread is always
in some phase, so each span starts where the previous one ends. Only the optimizer's spans are nested.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterable
from typing import Any

MIN_INTERVAL = 10  # The steps between two traces at the start of a run.


def is_traced(step: int) -> bool:
    """Return whether a step is sampled: 10, 20, ..., 100, 120, ..., 1000, 1200, ..., 10000, 12000 and so on.

    All workers thus choose the same steps. A run of any length has few traces, and the latest one is always recent.
    """
    return step > 0 and step % max(MIN_INTERVAL, 2 * 10 ** (len(str(step)) - 2)) == 0


@dataclasses.dataclass(frozen=True, slots=True)
class Phase:
    """One span. The times are in nanoseconds since the epoch."""

    name: str
    began: int
    ended: int
    slot: int = -1  # -1 if the span does not belong to a slot.


@dataclasses.dataclass(frozen=True, slots=True)
class StepTrace:
    """One worker's spans of a step."""

    step: int
    generation: int
    began: int  # Slightly before the previous result arrived, in nanoseconds since the epoch.
    opens: bool  # This worker records the root span, because it had the previous result first.
    phases: tuple[Phase, ...]


class Timeline:
    """Tracks the phases of the training thread. Outside of sampled steps, each call only costs a comparison."""

    def __init__(self, record: Callable[[StepTrace], None], optimizers: Iterable[Any] = ()) -> None:
        self._record = record
        self._step = self._slot = -1  # The sampled step and the current slot, or -1.
        self._phases: list[Phase] = []
        self._began = self._last = self._optimizer_start = 0
        self._hooks = [optimizer.register_step_pre_hook(self._before_optimizer) for optimizer in optimizers]
        self._hooks += [optimizer.register_step_post_hook(self._after_optimizer) for optimizer in optimizers]

    def mark(self, name: str) -> None:
        """End the current phase, and give it this name."""
        if self._step >= 0:
            now = time.time_ns()
            self._phases.append(Phase(name, self._last, now, self._slot))
            self._last = now

    def fetched(self, slot: int) -> None:
        """End the phase that has loaded a slot's data."""
        self._slot = slot
        self.mark("step.data")

    def computed(self) -> None:
        """End a slot. If the script has not marked the start of the backward pass, the slot is a single phase."""
        if self._phases and self._phases[-1].name == "step.data":
            self.mark("step.compute")
        self._slot = -1

    def result(self, step: int, generation: int, *, opens: bool) -> None:
        """End a step because its result has arrived, record it if it is sampled, and start the next step."""
        if self._step == step >= 0 and any(phase.slot >= 0 for phase in self._phases):
            self.mark("step.reduce")
            # Other workers may have applied that result slightly earlier, and no span may precede the root.
            margin = (self._last - self._began) // 20
            self._record(StepTrace(step, generation, self._began - margin, opens, tuple(self._phases)))
        self._step, self._phases = -1, []
        if is_traced(step + 1):
            self._step = step + 1
            self._began = self._last = time.time_ns()

    def close(self) -> None:
        """Remove the optimizer hooks."""
        while self._hooks:
            self._hooks.pop().remove()

    def _before_optimizer(self, *_: object) -> None:
        if self._step >= 0:
            self._optimizer_start = time.time_ns()

    def _after_optimizer(self, *_: object) -> None:
        if self._step >= 0:
            self._phases.append(Phase("step.optimizer", self._optimizer_start, time.time_ns()))
