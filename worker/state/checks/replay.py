"""The attempt that repeats the steps before a numerical fault."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from reknit.events.numerics import NumericalFault
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items

from . import rules
from .origin import OriginTracer


class FaultReplay:
    """A replay that has neither reproduced its fault nor passed the fault's step yet.

    After a fault, the ranks restart from the latest good state and repeat the steps, to find out
    whether the fault was transient. ``NumericalGuard`` holds this object during those steps.

    Attributes:
        fault: The fault that has ended the previous attempt.
        tracer: Finds the origin of a non-finite value. It exists only for such a fault, and only
            during a training.
    """

    def __init__(self, fault: NumericalFault) -> None:
        self.fault = fault
        self.tracer: OriginTracer | None = None

    def start_tracing(self, items: Items) -> None:
        """Trace the items of a training, if the fault was a non-finite value.

        Call :meth:`stop_tracing` when the training or the replay ends, to remove the tracer's
        hooks.
        """
        if self.fault.kind == "non-finite":
            self.tracer = OriginTracer(items)

    def stop_tracing(self) -> None:
        """Close the tracer, and release its items."""
        if self.tracer is not None:
            self.tracer.close()
            self.tracer = None

    def has_steps_after(self, step: int) -> bool:
        """Return whether further steps must be repeated after ``step``."""
        return step < self.fault.step

    def step_starts(self) -> None:
        """Start to observe a step, if tracing."""
        if self.tracer is not None:
            self.tracer.watch()

    def record_batch(self, batch: object, samples: Sequence[int]) -> None:
        """Examine a batch before the script can modify it, if tracing."""
        if self.tracer is not None:
            self.tracer.record_batch(batch, samples)

    def step_completed(self, step: int, *, is_state_good: bool) -> None:
        """Update the evidence for :meth:`with_origin`, if tracing."""
        if self.tracer is not None:
            self.tracer.step_completed(step, is_state_good=is_state_good)

    def steps_to_skip(self, step: int, *, can_skip: bool) -> tuple[int, int] | None:
        """Return the range to suggest for ``--skip-steps``, if tracing has found the step."""
        if self.tracer is None or not can_skip:
            return None
        return step, step

    def with_origin(self, fault: NumericalFault, group: Group, *, can_skip: bool) -> NumericalFault:
        """If tracing, add the step, rank and samples that caused a fault. This is collective."""
        if self.tracer is None:
            return fault
        evidence = group.all_gather(self.tracer.evidence, rules.OriginEvidence | None)
        step, rank = rules.find_origin(evidence, fault.step)
        samples = () if rank is None else evidence[rank].samples
        return msgspec.structs.replace(
            fault,
            step=step,
            rank=rank,
            samples=samples,
            skip_steps=self.steps_to_skip(step, can_skip=can_skip),
        )
