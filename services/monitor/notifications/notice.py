"""One thing to tell people: an alert that was raised or cleared. Pure."""

from __future__ import annotations

import dataclasses
from typing import Any

from reknit.events import Alert

SEVERITIES = ("info", "warning", "critical")


@dataclasses.dataclass(frozen=True, slots=True)
class Notice:
    """An alert as it stands on the log."""

    alert: Alert
    id: str = ""  # the same for every monitor that tells it, and in every try
    job: str = ""
    since: float = 0.0  # when it was raised, seconds since the epoch
    at: float = 0.0  # when it was raised or cleared, likewise
    silenced: bool = False  # nobody is to be notified; it still stands in the monitor's log

    def plain(self) -> dict[str, Any]:
        """Plain values for JSON: what the webhook posts, and the command reads."""
        alert = self.alert
        return {
            "job": self.job,
            "alert": alert.alert,
            "subject": alert.subject,
            "number": alert.number,
            "state": alert.state,
            "severity": alert.severity,
            "reason": alert.reason,
            "suggestion": alert.suggestion,
            "details": alert.details,
            "since": self.since,
        }
