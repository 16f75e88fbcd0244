"""The type of an alert rule."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable

from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.status.alerts import AlertType


@dataclasses.dataclass(frozen=True, slots=True)
class Rule:
    """A function that checks a job for some conditions.

    Attributes:
        alerts: The alerts that this rule, and no other, raises and clears.
        check: Takes the job's state and the monotonic time. Returns the findings, or None if it lacks information.
        clears_at_end: Whether the alerts are cleared when the run finishes.
        heartbeat_seconds: For how long the monitor must have received heartbeats before it can evaluate the rule.
            None if the rule does not depend on heartbeats.
    """

    alerts: tuple[AlertType, ...]
    check: Callable[[View, float], Iterable[Finding] | None]
    clears_at_end: bool = False
    heartbeat_seconds: float | None = None

    def evaluate(self, view: View, now: float) -> Iterable[Finding] | None:
        """Return the conditions that hold now, or None if that is unknown and the alerts must stay unchanged."""
        if self.clears_at_end and view.status.finished is not None:
            return ()
        needed = self.heartbeat_seconds
        if needed is not None and (view.deaf(now) or view.since_listening(now) < needed):
            return None
        return self.check(view, now)
