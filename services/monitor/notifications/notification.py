"""Notifications about raised and cleared alerts, and their suppression during a silence."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from reknit.events import Alert
from reknit.job.status.alerts import silenced_until
from reknit.job.status.status import AlertKey, Status

SEVERITIES = ("info", "warning", "critical")


@dataclasses.dataclass(frozen=True, slots=True)
class Notification:
    """A notification that an alert was raised or cleared."""

    alert: Alert
    id: str = ""  # The deduplication ID, which is the same across monitors and retries.
    job: str = ""
    since: float = 0.0  # Unix time at which the alert was raised.
    at: float = 0.0  # Unix time at which the alert was raised or cleared.
    silenced: bool = False  # If true, the notification is only written to the monitor's log.

    def plain(self) -> dict[str, Any]:
        """Return the JSON object that is posted to the webhook and passed to the alert command."""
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


# ----------------------------------------------------------------------------------------- Silences
# An alert that was raised during a silence is sent when the silence expires, if it is still active.
# If a raised alert was sent, its resolution is always sent too, even during a silence, so that
# recipients do not keep a stale alert.


# Active alerts whose notification was suppressed by a silence.
Muted = Mapping[AlertKey, Notification]


def apply_silences(
    muted: Muted, status: Status, notification: Notification, at: float
) -> tuple[Muted, Notification]:
    """Suppress an alert notification if a user has silenced the alert.

    Returns the updated set of suppressed alerts, and the notification with its `silenced` flag set
    accordingly. `at` is the Unix time on the broker's clock at which the alert was raised or
    cleared.
    """
    alert = notification.alert
    key = (alert.alert, alert.subject)
    others = dict(muted)
    others.pop(key, None)
    if alert.state == "cleared":
        return others, dataclasses.replace(notification, silenced=key in muted)
    if silenced_until(status, *key) <= at:
        return others, notification
    return {**others, key: notification}, dataclasses.replace(notification, silenced=True)


def expire_silences(
    muted: Muted, status: Status, at: float
) -> tuple[Muted, tuple[Notification, ...]]:
    """Return the alerts that are still silenced at `at`, and notifications for the rest."""
    expired = {key for key in muted if silenced_until(status, *key) <= at}
    if not expired:
        return muted, ()
    due = tuple(dataclasses.replace(muted[key], at=at) for key in muted if key in expired)
    return {key: notification for key, notification in muted.items() if key not in expired}, due


def active_notifications(status: Status, at: float) -> Iterator[Notification]:
    """Yield a notification for each active alert that is not silenced at broker time `at`."""
    for key, alert in status.alerts.items():
        if silenced_until(status, *key) <= at:
            yield Notification(alert, job=status.job, since=status.raised_at.get(key, at), at=at)
