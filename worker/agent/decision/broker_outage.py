"""Decides when the agent reports a broker outage."""

from __future__ import annotations

REPORT_AFTER = 1.0
"""Seconds without a broker connection before the outage is reported.

A broker restart takes less time.
"""


class OutageReporter:
    """Produces console messages when the connection to the broker is lost and when it is restored."""

    def __init__(self) -> None:
        self._lost: float | None = None
        self._reported = False

    def poll(self, connected: bool, now: float) -> str:
        """Record whether the broker is connected, and return a console message about an outage, or an empty string."""
        if connected:
            message = (
                f"the broker is back after {now - (self._lost or now):.0f} s"
                if self._reported
                else ""
            )
            self._lost = None
            self._reported = False
            return message
        self._lost = now if self._lost is None else self._lost
        if self._reported or now - self._lost < REPORT_AFTER:
            return ""
        self._reported = True
        return (
            "no connection to the broker: training and checkpoints continue, but after the loss "
            "of a node (or, in restart mode, of a rank) this node waits until the broker is back"
        )
