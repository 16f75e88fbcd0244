"""Collects the effects that the parts of the ring protocol produce, until the driver takes them."""

from __future__ import annotations

from reknit.events import Event

from . import instructions as op
from .events import Phase

_WAKE = op.Wake()


class ProtocolOutput:
    """The protocol's pending effects, its fatal error, and the activity that heartbeats report.

    Attributes:
        now: The time of the call that the protocol is processing.
    """

    def __init__(self, now: float) -> None:
        self.now = now
        self.phase: Phase = "starting"
        self.phase_since = now
        self.error: BaseException | None = None
        self._effects: list[op.Effect] = []

    def emit(self, effect: op.Effect) -> None:
        """Add an effect."""
        self._effects.append(effect)

    def wake(self) -> None:
        """Wake the threads that wait for the protocol."""
        self._effects.append(_WAKE)

    def publish(self, event: Event, trace: str = "") -> None:
        """Publish an event in the job's event log."""
        self._effects.append(op.Publish(event, trace))

    def report_phase(self, phase: Phase) -> None:
        """Set the activity that heartbeats report."""
        # During an evaluation, each micro-batch restarts the timer, so that the worker does not
        # appear to hang.
        if phase != self.phase or phase == "evaluate":
            self.phase = phase
            self.phase_since = self.now

    def fail(self, error: BaseException) -> None:
        """Make the training thread raise an error when it requests its next task."""
        self.error = error

    def take(self) -> list[op.Effect]:
        """Return and clear the pending effects."""
        effects = self._effects
        self._effects = []
        return effects
