"""Records the phases of sampled training steps as spans. All workers share a step's trace.

A step's trace starts when the previous all-reduce finishes, and ends when the step's own all-reduce
finishes. The spans are consecutive, without gaps. Only the optimizer's spans are nested.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterable
from typing import Any

MIN_INTERVAL = 10  # The steps between two traces at the start of a run.
_MARGIN_DIVISOR = 20  # The root span starts a twentieth of the step's duration early.


def is_traced(step: int) -> bool:
    """Return whether a step is traced.

    Steps 10, 20, ..., 100, 120, ..., 1000, 1200, ... are traced.

    The choice depends only on the step number, so all workers trace the same steps. The interval
    grows with the step number, which keeps the number of traces small in long runs.
    """
    if step <= 0:
        return False
    digits = len(str(step))
    interval: int = max(MIN_INTERVAL, 2 * 10 ** (digits - 2))
    return step % interval == 0


@dataclasses.dataclass(frozen=True, slots=True)
class TimedPhase:
    """A timed part of a training step, such as the forward pass.

    Times are in nanoseconds since the Unix epoch.
    """

    name: str
    started: int
    ended: int
    slot: int | None = None  # None if the span does not belong to a slot.


@dataclasses.dataclass(frozen=True, slots=True)
class StepTrace:
    """The timed phases of one training step on one worker, which are exported as trace spans."""

    step: int
    generation: int
    started: int  # Slightly before the previous result arrived, in nanoseconds since the epoch.
    # Whether this worker records the root span, because it had the previous result first.
    records_root: bool
    phases: tuple[TimedPhase, ...]


class StepTimeline:
    """Times the phases of the training steps that are sampled for tracing.

    Other steps have almost no overhead.

    The training thread calls `on_fetched` and `on_computed` around each micro-batch, and
    `finish_step` once per step, which also decides whether the next step is traced. The step loop
    and `step.backward` record further phases with `mark`. A worker contributes to a trace only if
    it has computed a micro-batch of that step.
    """

    def __init__(self, record: Callable[[StepTrace], None], optimizers: Iterable[Any] = ()) -> None:
        self._record = record
        self._step: int | None = None  # None unless the current step is traced.
        self._slot: int | None = None
        self._phases: list[TimedPhase] = []
        self._started = 0
        self._last = 0  # The end of the previous phase.
        self._optimizer_start = 0
        optimizers = tuple(optimizers)
        self._hooks = [
            optimizer.register_step_pre_hook(self._before_optimizer) for optimizer in optimizers
        ]
        self._hooks += [
            optimizer.register_step_post_hook(self._after_optimizer) for optimizer in optimizers
        ]

    def mark(self, name: str) -> None:
        """If this step is traced, record the time since the previous phase as the phase `name`."""
        if self._step is not None:
            now = time.time_ns()
            self._phases.append(TimedPhase(name, self._last, now, self._slot))
            self._last = now

    def on_fetched(self, slot: int) -> None:
        """Record the end of the data loading phase of a micro-batch, if this step is traced."""
        self._slot = slot
        self.mark("step.data")

    def on_computed(self) -> None:
        """Record the end of a micro-batch.

        Without `step.backward`, its forward and backward passes form one phase.
        """
        if self._phases and self._phases[-1].name == "step.data":
            self.mark("step.compute")
        self._slot = None

    def finish_step(self, step: int, generation: int, *, records_root: bool) -> None:
        """Finish the trace of a step whose result has arrived, and start the next one if due."""
        if self._step == step and any(phase.slot is not None for phase in self._phases):
            self.mark("step.reduce")
            # Other workers may have applied the previous step's result slightly earlier, and none
            # of their spans may precede the root.
            margin = (self._last - self._started) // _MARGIN_DIVISOR
            self._record(
                StepTrace(
                    step, generation, self._started - margin, records_root, tuple(self._phases)
                )
            )

        self._step = None
        self._phases = []
        if is_traced(step + 1):
            self._step = step + 1
            self._started = time.time_ns()
            self._last = self._started

    def close(self) -> None:
        """Remove the hooks that time the optimizer steps."""
        while self._hooks:
            self._hooks.pop().remove()

    def _before_optimizer(self, *_: object) -> None:
        if self._step is not None:
            self._optimizer_start = time.time_ns()

    def _after_optimizer(self, *_: object) -> None:
        if self._step is not None:
            self._phases.append(TimedPhase("step.optimizer", self._optimizer_start, time.time_ns()))
