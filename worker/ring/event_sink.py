"""Where events, spans and ledger records of a worker go; in a world of one nowhere."""

from __future__ import annotations

from collections.abc import Callable

from reknit.events import Event, StepsCommitted

from .step_timeline import StepTold


class Outlet:
    """Keeps nothing: there is nobody to tell. See `bus_event_sink.BusOutlet` for the real one."""

    @property
    def offline(self) -> bool:
        """Whether the job has a broker that this worker cannot reach."""
        return False

    def post(self, event: Event, *, trace: str = "") -> None:
        """Publish durably, in order, now or when the broker is back."""

    def store(self, record: StepsCommitted, stored: Callable[[], None]) -> None:  # noqa: ARG002 - it counts as stored
        """Publish a ledger record and call back (any thread) once it is on disk."""
        stored()

    def span(
        self, name: str, began: float, ended: float, trace: str, *, error: str = "", **attributes: str | int | float
    ) -> None:
        """Record a span between two monotonic seconds, as a part of a trace."""

    def step(self, told: StepTold) -> None:
        """Record a step, in the trace that all workers have of it."""

    def saves(self, checkpoint: str, trace: str) -> None:
        """A checkpoint was asked for: what is written of it is told in this trace (any thread)."""
