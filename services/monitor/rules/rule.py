"""What a rule is: a look at the view, and when it can tell."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable

from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

Look = Callable[[View, float], Iterable[Finding] | None]  # (view, monotonic now) -> as `Rule.found`


@dataclasses.dataclass(frozen=True, slots=True)
class Rule:
    """One rule and the names of the alerts that only it raises and clears."""

    alerts: tuple[str, ...]
    look: Look
    ends: bool = False  # what it finds is over with the run
    hears: float | None = None  # seconds of heartbeats without which it cannot tell; None: it needs none

    def found(self, view: View, now: float) -> Iterable[Finding] | None:
        """What is true now; None: it cannot be told at present, raised alerts stay as they are."""
        if self.ends and view.status.finished is not None:
            return ()
        if self.hears is not None and (view.deaf(now) or view.since_listening(now) < self.hears):
            return None
        return self.look(view, now)
