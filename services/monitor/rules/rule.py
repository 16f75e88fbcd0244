"""The type of an alert rule."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable
from typing import Final

from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

# The result of a rule that has found no problem.
CLEAR_ALERTS: Final = ()
# The result of a rule that cannot judge the job now, which leaves its alerts unchanged.
KEEP_ALERTS: Final = None


@dataclasses.dataclass(frozen=True, slots=True)
class Rule:
    """An alert rule: a function that checks a job for problems, and the alerts that it controls.

    Attributes:
        alerts: The alerts that this rule, and no other, raises and clears.
        check: Takes the job's state and the monotonic time. Returns the problems found, or None if
            it lacks data.
        clears_at_end: Whether the alerts are cleared when the run finishes.
        heartbeat_seconds: For how long the monitor must have received heartbeats before it can
            evaluate the rule. None if the rule does not depend on heartbeats.
    """

    alerts: tuple[AlertType, ...]
    check: Callable[[View, float], Iterable[Finding] | None]
    clears_at_end: bool = False
    heartbeat_seconds: float | None = None

    def evaluate(self, view: View, now: float) -> Iterable[Finding] | None:
        """Return the problems that the rule finds in a job, or None if it lacks data."""
        if self.clears_at_end and view.status.finished is not None:
            return CLEAR_ALERTS
        if self._lacks_heartbeats(view, now):
            return KEEP_ALERTS
        return self.check(view, now)

    def _lacks_heartbeats(self, view: View, now: float) -> bool:
        if self.heartbeat_seconds is None:
            return False
        return view.heartbeats_stopped(now) or view.seconds_subscribed(now) < self.heartbeat_seconds
