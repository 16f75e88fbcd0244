"""Formats alert notifications as webhook payloads: generic JSON, Slack and Alertmanager."""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Callable, Sequence
from typing import Any, Literal
from urllib.parse import urlsplit

import xxhash

from reknit._utils.formatting import format_count
from reknit.job.status.alerts import AlertGroup, group_alerts

from .notification import SEVERITIES, Notification

# Seconds after which Alertmanager resolves an alert that has not been sent again.
RESOLVE_TIMEOUT = 240.0
# Alertmanager's end time of an alert that is still firing.
_ZERO_TIME = "0001-01-01T00:00:00Z"

_COLORS = {"info": "#5b7fa6", "warning": "warning", "critical": "danger"}


@dataclasses.dataclass(frozen=True, slots=True)
class Format:
    """The payload format of a webhook, and whether its receiver expects batches or repeats.

    Attributes:
        body: Converts the ordered notifications of one job to a JSON value.
        batching: Whether a payload holds a `single` notification, all that are already `queued`,
            or is `delayed` for further notifications, so that people receive fewer messages.
        needs_renewal: Whether active alerts must be sent again periodically.
    """

    body: Callable[[Sequence[Notification]], Any]
    batching: Literal["single", "queued", "delayed"] = "delayed"
    needs_renewal: bool = False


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


def alertmanager(notifications: Sequence[Notification]) -> Any:
    """Format notifications for Alertmanager's `/api/v2/alerts` endpoint."""
    return [_api_alert(notification) for notification in notifications]


def _api_alert(notification: Notification) -> dict[str, Any]:
    ends_at = notification.at
    if notification.alert.state == "raised":
        ends_at += RESOLVE_TIMEOUT
    return {
        "labels": _labels(notification),
        "annotations": _annotations(notification),
        "startsAt": _time(notification.since),
        "endsAt": _time(ends_at),
    }


def _webhook_alert(notification: Notification) -> dict[str, Any]:
    alert = {"status": "resolved", **_api_alert(notification), "generatorURL": ""}
    if notification.alert.state == "raised":
        alert |= {"status": "firing", "endsAt": _ZERO_TIME}
    labels = sorted(_labels(notification).items())
    alert["fingerprint"] = xxhash.xxh3_64_hexdigest(repr(labels).encode())
    return alert


def alertmanager_webhook(notifications: Sequence[Notification]) -> Any:
    """Format notifications like the webhook payload that Alertmanager sends (version 4)."""
    alerts = [_webhook_alert(notification) for notification in notifications]
    is_firing = any(alert["status"] == "firing" for alert in alerts)
    status = "firing" if is_firing else "resolved"
    job = {"job_name": notifications[0].job}
    return {
        "version": "4",
        "receiver": "reknit",
        "status": status,
        "alerts": alerts,
        "groupLabels": job,
        "commonLabels": _common([alert["labels"] for alert in alerts]),
        "commonAnnotations": _common([alert["annotations"] for alert in alerts]),
        "externalURL": "",
        "groupKey": f'{{}}:{{job_name="{notifications[0].job}"}}',
        "truncatedAlerts": 0,
    }


FORMATS = {
    "json": Format(flat_json, batching="single"),
    "slack": Format(slack),
    "alertmanager": Format(alertmanager, batching="queued", needs_renewal=True),
    "alertmanager-webhook": Format(alertmanager_webhook),
}


def format_for(url: str) -> str:
    """Infer the name of the payload format from a webhook URL. The default is `json`."""
    parts = urlsplit(url)
    if parts.path.rstrip("/").endswith("/api/v2/alerts"):
        return "alertmanager"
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


def _labels(notification: Notification) -> dict[str, str]:
    alert = notification.alert
    labels = {
        "alertname": alert.alert,
        "severity": alert.severity,
        "job_name": notification.job,
        "subject": alert.subject,
    }
    if alert.variant:
        labels["variant"] = alert.variant
    return labels


def _annotations(notification: Notification) -> dict[str, str]:
    alert = notification.alert
    fields = {"summary": alert.reason}
    if alert.suggestion:
        fields["description"] = alert.suggestion
    return fields


def _common(mappings: Sequence[dict[str, str]]) -> dict[str, str]:
    """Return the entries that all mappings share."""
    common = mappings[0]
    for mapping in mappings[1:]:
        common = {key: value for key, value in common.items() if mapping.get(key) == value}
    return common


def _escaped(message: str) -> str:
    return message.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


def _time(at: float) -> str:
    return datetime.datetime.fromtimestamp(at, datetime.UTC).isoformat().replace("+00:00", "Z")
