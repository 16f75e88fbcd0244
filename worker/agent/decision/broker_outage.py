"""Decides when the agent reports a broker outage."""

from __future__ import annotations

REPORT_AFTER = 1.0
"""Seconds without a broker connection before the outage is reported.

A broker restart takes less time.
"""


class OutageReporter:
    """Produces console messages when the broker connection is lost and when it is restored."""

    def __init__(self) -> None:
        self._lost_at: float | None = None
        self._reported = False

    def poll(self, connected: bool, now: float) -> str | None:
        """Record whether the broker is connected, and return a console message if one is due."""
        if connected:
            return self._on_connected(now)

        if self._lost_at is None:
            self._lost_at = now
        if self._reported or now - self._lost_at < REPORT_AFTER:
            return None
        self._reported = True
        return (
            "no connection to the broker: training and checkpoints continue, but after the loss "
            "of a node (or, in restart mode, of a rank) this node waits until the broker is back"
        )

    def _on_connected(self, now: float) -> str | None:
        message = None
        if self._reported:
            assert self._lost_at is not None
            message = f"the broker is back after {now - self._lost_at:.0f} s"
        self._lost_at = None
        self._reported = False
        return message
