"""Notifications about raised and cleared alerts, and their suppression by silences."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from reknit.events import Alert
from reknit.status.alerts import silenced_until
from reknit.status.status import Key, Status

SEVERITIES = ("info", "warning", "critical")


@dataclasses.dataclass(frozen=True, slots=True)
class Notification:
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
            "variant": alert.variant,
            "subject": alert.subject,
            "number": alert.number,
            "state": alert.state,
            "severity": alert.severity,
            "reason": alert.reason,
            "suggestion": alert.suggestion,
            "details": alert.details,
            "since": self.since,
        }


# ------------------------------------------------------------------------------------------------------------- Silences
# What was raised in silence and is still raised when that ends is told then; what was told is told again when it is
# over, silence or not, so that nobody is left with an alert that never ends.


Muted = Mapping[Key, Notification]  # raised alerts that nobody was notified of


def apply_silences(muted: Muted, status: Status, notice: Notification, at: float) -> tuple[Muted, Notification]:
    """An alert was raised or cleared at `at`, by the broker's clock: return whether people are to be notified."""
    alert = notice.alert
    key = (alert.alert, alert.subject)
    others = {k: n for k, n in muted.items() if k != key}
    if alert.state == "cleared":
        return others, dataclasses.replace(notice, silenced=key in muted)
    if silenced_until(status, *key) <= at:
        return others, notice
    return {**others, key: notice}, dataclasses.replace(notice, silenced=True)


def expire_silences(muted: Muted, status: Status, at: float) -> tuple[Muted, tuple[Notification, ...]]:
    """Return those whose silence is over at `at`, by the broker's clock: they are told now."""
    over = {key for key in muted if silenced_until(status, *key) <= at}
    if not over:
        return muted, ()
    due = tuple(dataclasses.replace(muted[key], at=at) for key in muted if key in over)
    return {key: notice for key, notice in muted.items() if key not in over}, due


def active_notifications(status: Status, at: float) -> Iterator[Notification]:
    """What is raised in a job and not silenced at `at`, by the broker's clock."""
    for key, alert in status.alerts.items():
        if silenced_until(status, *key) <= at:
            yield Notification(alert, job=status.job, since=status.raised_at.get(key, at), at=at)
