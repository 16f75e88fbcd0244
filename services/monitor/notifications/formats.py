"""Alert notifications, and their formats: generic JSON, Slack and plain text."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlsplit

from reknit._utils.formatting import format_count
from reknit.events import Alert
from reknit.job.status.alerts import AlertGroup, group_alerts

SEVERITIES = ("info", "warning", "critical")
_COLORS = {"info": "#5b7fa6", "warning": "warning", "critical": "danger"}


@dataclasses.dataclass(frozen=True, slots=True)
class Notification:
    """A notification that an alert was raised or cleared."""

    alert: Alert
    id: str = ""  # The deduplication ID, which is the same across monitors and retries.
    job: str = ""
    since: float = 0.0  # Unix time at which the alert was raised.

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


def flat_json(notifications: Sequence[Notification]) -> Any:
    """Format a single notification as a flat JSON object."""
    (notification,) = notifications
    return notification.plain()


def slack(notifications: Sequence[Notification]) -> Any:
    """Format notifications for a webhook of Slack, Mattermost, Rocket.Chat or Discord."""
    attachments = []
    for group in group_alerts(notification.alert for notification in notifications):
        lines = [_escaped(group.reason)]
        if group.suggestion:
            lines.append(f"_{_escaped(group.suggestion)}_")
        color = "good" if group.state == "cleared" else _COLORS[group.severity]
        attachments.append(
            {
                "color": color,
                "title": title_of(group),
                "text": "\n".join(lines),
                "fallback": _escaped(f"{title_of(group)}: {group.reason}"),
                "mrkdwn_in": ["text"],
            }
        )
    return {"text": _escaped(headline(notifications)), "attachments": attachments}


FORMATS = {"json": flat_json, "slack": slack}


def format_for(url: str) -> str:
    """Infer the name of the payload format from a webhook URL. The default is `json`."""
    parts = urlsplit(url)
    is_discord = parts.hostname == "discord.com" and parts.path.endswith("/slack")
    if is_discord or parts.hostname == "hooks.slack.com":
        return "slack"
    return "json"


def headline(notifications: Sequence[Notification]) -> str:
    """Return a one-line summary of a batch of notifications for one job."""
    raised = [
        notification.alert for notification in notifications if notification.alert.state == "raised"
    ]
    job = f"job {notifications[0].job}"
    if not raised:
        return f"{job}: {format_count(len(notifications), 'alert')} cleared"
    worst = max(raised, key=lambda alert: SEVERITIES.index(alert.severity))
    summary = f"{job}: {worst.alert} ({worst.severity})"
    if len(raised) > 1:
        summary += f" and {format_count(len(raised) - 1, 'more alert')}"
    return summary


def text(notifications: Sequence[Notification]) -> str:
    """Return a readable description of notifications, with one line per group of similar alerts."""
    lines = []
    for group in group_alerts(notification.alert for notification in notifications):
        line = f"{title_of(group)}: {group.reason}"
        if group.suggestion:
            line += f" ({group.suggestion})"
        lines.append(line)
    return "\n".join(lines)


def title_of(group: AlertGroup) -> str:
    """Return a title such as `worker-lost (critical)` or `worker-lost resolved`."""
    if group.state == "cleared":
        return f"{group.alert} resolved"
    return f"{group.alert} ({group.severity})"


def _escaped(message: str) -> str:
    return message.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
