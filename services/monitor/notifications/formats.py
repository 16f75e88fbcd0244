"""Pure functions that format alert notifications as webhook payloads: generic JSON, Slack and Alertmanager."""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Callable, Sequence
from typing import Any
from urllib.parse import urlsplit

import xxhash

from reknit._utils.formatting import format_count
from reknit.job.status.alerts import AlertGroup, group_alerts

from .notification import SEVERITIES, Notification

RESOLVE_TIMEOUT = 240.0
"""Seconds after which Alertmanager resolves an alert that has not been sent again."""
_COLORS = {"info": "#5b7fa6", "warning": "warning", "critical": "danger"}


@dataclasses.dataclass(frozen=True, slots=True)
class Format:
    """The payload format of an alert webhook, and whether its receiver expects batched or repeated alerts."""

    # Converts the ordered notifications of one job to a JSON value.
    body: Callable[[Sequence[Notification]], Any]
    batched: bool = True  # Whether one payload can hold several notifications.
    # Whether to wait for further notifications, so that people receive fewer messages.
    waits: bool = True
    renewed: bool = False  # Whether active alerts must be sent again periodically.


def flat_json(notifications: Sequence[Notification]) -> Any:
    """Format a single notification as a flat JSON object."""
    (notification,) = notifications
    return notification.plain()


def slack(notifications: Sequence[Notification]) -> Any:
    """Format notifications for an incoming webhook of Slack, Mattermost, Rocket.Chat or Discord (`…/slack`)."""
    attachments = []
    for group in group_alerts(notification.alert for notification in notifications):
        lines = [
            _escaped(group.reason),
            *([f"_{_escaped(group.suggestion)}_"] if group.suggestion else []),
        ]
        attachments.append(
            {
                "color": "good" if group.state == "cleared" else _COLORS[group.severity],
                "title": title_of(group),
                "text": "\n".join(lines),
                "fallback": f"{title_of(group)}: {group.reason}",
                "mrkdwn_in": ["text"],
            }
        )
    return {"text": _escaped(headline(notifications)), "attachments": attachments}


def alertmanager(notifications: Sequence[Notification]) -> Any:
    """Format notifications for Alertmanager's `/api/v2/alerts` endpoint."""
    return [
        {
            "labels": _labels(notification),
            "annotations": _annotations(notification),
            "startsAt": _time(notification.since),
            "endsAt": _time(
                notification.at + (RESOLVE_TIMEOUT if notification.alert.state == "raised" else 0.0)
            ),
        }
        for notification in notifications
    ]


def alertmanager_webhook(notifications: Sequence[Notification]) -> Any:
    """Format notifications like Alertmanager's own webhook payload (version 4), for receivers that expect it."""
    alerts: list[dict[str, Any]] = [
        {
            "status": "firing" if notification.alert.state == "raised" else "resolved",
            "labels": _labels(notification),
            "annotations": _annotations(notification),
            "startsAt": _time(notification.since),
            "endsAt": _time(notification.at)
            if notification.alert.state == "cleared"
            else "0001-01-01T00:00:00Z",
            "generatorURL": "",
            "fingerprint": xxhash.xxh3_64_hexdigest(
                repr(sorted(_labels(notification).items())).encode()
            ),
        }
        for notification in notifications
    ]
    job = {"job_name": notifications[0].job}
    return {
        "version": "4",
        "receiver": "reknit",
        "status": "firing" if any(alert["status"] == "firing" for alert in alerts) else "resolved",
        "alerts": alerts,
        "groupLabels": job,
        "commonLabels": _common([alert["labels"] for alert in alerts]),
        "commonAnnotations": _common([alert["annotations"] for alert in alerts]),
        "externalURL": "",
        "groupKey": f'{{}}:{{job_name="{notifications[0].job}"}}',
        "truncatedAlerts": 0,
    }


FORMATS = {
    "json": Format(flat_json, batched=False),
    "slack": Format(slack),
    "alertmanager": Format(alertmanager, waits=False, renewed=True),
    "alertmanager-webhook": Format(alertmanager_webhook),
}


def format_for(url: str) -> str:
    """Infer the name of the payload format from a webhook URL. The default is `json`."""
    parts = urlsplit(url)
    if parts.path.rstrip("/").endswith("/api/v2/alerts"):
        return "alertmanager"
    chat = parts.hostname == "hooks.slack.com" or (
        parts.hostname == "discord.com" and parts.path.endswith("/slack")
    )
    return "slack" if chat else "json"


def headline(notifications: Sequence[Notification]) -> str:
    """Return a one-line summary of a batch of notifications for one job."""
    raised = [
        notification.alert for notification in notifications if notification.alert.state == "raised"
    ]
    job = f"job {notifications[0].job}"
    if not raised:
        return f"{job}: {format_count(len(notifications), 'alert')} cleared"
    worst = max(raised, key=lambda alert: SEVERITIES.index(alert.severity))
    more = f" and {format_count(len(raised) - 1, 'more alert')}" if len(raised) > 1 else ""
    return f"{job}: {worst.alert} ({worst.severity}){more}"


def text(notifications: Sequence[Notification]) -> str:
    """Return a readable description of notifications, with one line per group of similar alerts."""
    groups = group_alerts(notification.alert for notification in notifications)
    return "\n".join(
        f"{title_of(group)}: {group.reason}"
        + (f" ({group.suggestion})" if group.suggestion else "")
        for group in groups
    )


def title_of(group: AlertGroup) -> str:
    """Return the title of an alert group, such as `worker-lost (critical)` or `worker-lost resolved`."""
    return (
        f"{group.alert} resolved"
        if group.state == "cleared"
        else f"{group.alert} ({group.severity})"
    )


def _labels(notification: Notification) -> dict[str, str]:
    alert = notification.alert
    return {
        "alertname": alert.alert,
        "severity": alert.severity,
        "job_name": notification.job,
        "subject": alert.subject,
    } | ({"variant": alert.variant} if alert.variant else {})


def _annotations(notification: Notification) -> dict[str, str]:
    alert = notification.alert
    return {"summary": alert.reason} | (
        {"description": alert.suggestion} if alert.suggestion else {}
    )


def _common(of: Sequence[dict[str, str]]) -> dict[str, str]:
    return {key: value for key, value in of[0].items() if all(one.get(key) == value for one in of)}


def _escaped(message: str) -> str:
    return message.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


def _time(at: float) -> str:
    return datetime.datetime.fromtimestamp(at, datetime.UTC).isoformat().replace("+00:00", "Z")
