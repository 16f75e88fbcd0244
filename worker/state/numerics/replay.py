"""The attempt that repeats the steps before a numerical fault."""

from __future__ import annotations

from reknit.events.numerics import NumericalFault
from reknit.worker.state.declared.items import Items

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
