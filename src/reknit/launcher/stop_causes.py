"""Records the signals, preemption notices and errors that make a launcher stop."""

from __future__ import annotations

import asyncio
import dataclasses
import signal


@dataclasses.dataclass(slots=True)
class StopCauses:
    """The reasons for which a launcher must stop.

    Attributes:
        requested: Set by the first stop signal, preemption notice or call of `fail`.
        signals: The stop signals in order of arrival. A preemption notice counts as SIGTERM, and
            `stop_signals.action_for` ignores the real SIGTERM that follows it.
        notice: The text of the preemption notice.
        is_preemption: Whether the notice arrived before any stop signal.
        fatal_error: The description of a fatal error in the launcher.
        has_lost_broker: Whether this node gave up waiting for the broker.
    """

    requested: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    signals: list[int] = dataclasses.field(default_factory=list)
    notice: str | None = None
    is_preemption: bool = False
    fatal_error: str | None = None
    has_lost_broker: bool = False

    @property
    def first_signal(self) -> int | None:
        """The signal that requested the stop."""
        return self.signals[0] if self.signals else None

    @property
    def is_forced(self) -> bool:
        """Whether a SIGINT during the stop has canceled the grace period."""
        return len(self.signals) > 1

    @property
    def reason(self) -> str | None:
        """The preemption notice or the name of the signal that requested the stop."""
        if self.notice:
            return self.notice
        if self.signals:
            return signal.Signals(self.signals[0]).name
        return None

    def add_signal(self, number: int) -> None:
        """Request a stop because of a signal."""
        self.signals.append(number)
        self.requested.set()

    def add_preemption_notice(self, notice: str) -> None:
        """Request a stop because of a preemption notice that precedes any stop signal."""
        self.notice = notice
        self.is_preemption = True
        self.add_signal(signal.SIGTERM)

    def explain_signal(self, notice: str | None) -> None:
        """Record the preemption notice, if any, that was found after a stop signal."""
        self.notice = notice

    def record_broker_loss(self, error: str) -> None:
        """Record a fatal timeout of the broker.

        This leaves `requested` unchanged. The agent has either exited already, or the loop that
        supervises it reads `fatal_error` and stops it.
        """
        self.fatal_error = error
        self.has_lost_broker = True

    def fail(self, error: str) -> None:
        """Request a stop because of a fatal error."""
        self.fatal_error = error
        self.requested.set()
