"""Records the phases of sampled training steps as spans. All workers share a step's trace.

A step's trace lasts from the end of the previous sum to the end of its own. The spans are
consecutive.
"""

from __future__ import annotations

import time

from reknit import telemetry

_MIN_INTERVAL = 10
_MARGIN_DIVISOR = 20  # The root span starts a twentieth of the step's duration early.


def is_traced(step: int) -> bool:
    """Return True for the steps 10, 20, ..., 100, 120, ..., 1000, 1200, and so on."""
    interval: int = max(_MIN_INTERVAL, 2 * 10 ** (len(str(step)) - 2))
    return step > 0 and step % interval == 0


class StepTimeline:
    """Times the traced steps, and exports those in which this worker has computed a slot."""

    def __init__(self, run: str) -> None:
        self._run = run
        self._step: int | None = None  # None unless the current step is traced.
        self._slot: dict[str, int] = {}  # The attributes of the spans within a slot.
        self._spans: list[tuple[str, int, int, dict[str, int]]] = []
        self._started = self._marked = 0

    def mark(self, name: str) -> None:
        """Record the time since the previous mark as a phase."""
        if self._step is not None:
            now = time.time_ns()
            self._spans.append((name, self._marked, now, self._slot))
            self._marked = now

    def on_fetched(self, slot: int) -> None:
        """Record that a micro-batch has been loaded."""
        self._slot = {"slot": slot}
        self.mark("step.data")

    def on_computed(self) -> None:
        """End a slot. Without ``step.backward``, its two passes form one phase."""
        if self._spans and self._spans[-1][0] == "step.data":
            self.mark("step.compute")
        self._slot = {}

    def finish_step(self, step: int, generation: int, *, records_root: bool) -> None:
        """Export the trace of a step whose sum has arrived, and start the next one if it is due."""
        if self._step == step and any(slot for *_, slot in self._spans):
            self.mark("step.reduce")
            # Other workers may have started slightly earlier, and no span may precede the root.
            margin = (self._marked - self._started) // _MARGIN_DIVISOR
            root = telemetry.Root(
                "step",
                at=self._started - margin,
                attributes={"step": step, "generation": generation},
                named=f"{self._run}/{step}/{generation}",
            )
            if records_root:
                root.end()
            for name, started, ended, slot in self._spans:
                telemetry.add(root.trace, name, started, ended, attributes=slot)
        self._spans.clear()
        self._step = None
        if is_traced(step + 1):
            self._step = step + 1
            self._started = self._marked = time.time_ns()
