"""What is posted: JSON of our own, or what chats and Alertmanager take. Pure."""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Callable, Sequence
from typing import Any
from urllib.parse import urlsplit

import xxhash

from reknit.runtime.formatting import counted
from reknit.status.alerts import AlertGroup, grouped

from .notification import SEVERITIES, Notification

FIRES_ON = 240.0
"""Seconds after which Alertmanager takes an alert for over that nobody has told of again."""
_COLOURS = {"info": "#5b7fa6", "warning": "warning", "critical": "danger"}


@dataclasses.dataclass(frozen=True, slots=True)
class Format:
    """How notices become bodies."""

    body: Callable[[Sequence[Notification]], Any]  # takes notices of one job, in order, and returns plain values
    together: bool = True  # a body may hold several notices of a job; else each is one
    waits: bool = True  # for more to come, as people read it
    renewed: bool = False  # what is still raised is to be told again and again


def own(notices: Sequence[Notification]) -> Any:
    """One alert, flat."""
    (notice,) = notices
    return notice.plain()


def slack(notices: Sequence[Notification]) -> Any:
    """What Slack, Mattermost, Rocket.Chat and Discord (`…/slack`) take at their incoming webhooks."""
    attachments = []
    for group in grouped(notice.alert for notice in notices):
        lines = [_escaped(group.reason), *([f"_{_escaped(group.suggestion)}_"] if group.suggestion else [])]
        attachments.append(
            {
                "color": "good" if group.state == "cleared" else _COLOURS[group.severity],
                "title": title_of(group),
                "text": "\n".join(lines),
                "fallback": f"{title_of(group)}: {group.reason}",
                "mrkdwn_in": ["text"],
            }
        )
    return {"text": _escaped(headline(notices)), "attachments": attachments}


def alertmanager(notices: Sequence[Notification]) -> Any:
    """What Alertmanager takes at `/api/v2/alerts`."""
    return [
        {
            "labels": _labels(notice),
            "annotations": _annotations(notice),
            "startsAt": _time(notice.since),
            "endsAt": _time(notice.at + (FIRES_ON if notice.alert.state == "raised" else 0.0)),
        }
        for notice in notices
    ]


def alertmanager_webhook(notices: Sequence[Notification]) -> Any:
    """What Alertmanager itself posts to its receivers (version 4), for programs that were written for that."""
    alerts: list[dict[str, Any]] = [
        {
            "status": "firing" if notice.alert.state == "raised" else "resolved",
            "labels": _labels(notice),
            "annotations": _annotations(notice),
            "startsAt": _time(notice.since),
            "endsAt": _time(notice.at) if notice.alert.state == "cleared" else "0001-01-01T00:00:00Z",
            "generatorURL": "",
            "fingerprint": xxhash.xxh3_64_hexdigest(repr(sorted(_labels(notice).items())).encode()),
        }
        for notice in notices
    ]
    job = {"job_name": notices[0].job}
    return {
        "version": "4",
        "receiver": "reknit",
        "status": "firing" if any(alert["status"] == "firing" for alert in alerts) else "resolved",
        "alerts": alerts,
        "groupLabels": job,
        "commonLabels": _common([alert["labels"] for alert in alerts]),
        "commonAnnotations": _common([alert["annotations"] for alert in alerts]),
        "externalURL": "",
        "groupKey": f'{{}}:{{job_name="{notices[0].job}"}}',
        "truncatedAlerts": 0,
    }


FORMATS = {
    "json": Format(own, together=False),
    "slack": Format(slack),
    "alertmanager": Format(alertmanager, waits=False, renewed=True),
    "alertmanager-webhook": Format(alertmanager_webhook),
}


def format_for(url: str) -> str:
    """Name of the format that an address takes, as far as it tells."""
    parts = urlsplit(url)
    if parts.path.rstrip("/").endswith("/api/v2/alerts"):
        return "alertmanager"
    chat = parts.hostname == "hooks.slack.com" or (parts.hostname == "discord.com" and parts.path.endswith("/slack"))
    return "slack" if chat else "json"


def headline(notices: Sequence[Notification]) -> str:
    """Say in one line what some notices of one job are about."""
    raised = [notice.alert for notice in notices if notice.alert.state == "raised"]
    job = f"job {notices[0].job}"
    if not raised:
        return f"{job}: {counted(len(notices), 'alert')} cleared"
    worst = max(raised, key=lambda alert: SEVERITIES.index(alert.severity))
    more = f" and {counted(len(raised) - 1, 'more alert')}" if len(raised) > 1 else ""
    return f"{job}: {worst.alert} ({worst.severity}){more}"


def text(notices: Sequence[Notification]) -> str:
    """Say it in lines for people, one for each kind of alert."""
    groups = grouped(notice.alert for notice in notices)
    return "\n".join(
        f"{title_of(group)}: {group.reason}" + (f" ({group.suggestion})" if group.suggestion else "")
        for group in groups
    )


def title_of(group: AlertGroup) -> str:
    """`worker-lost (critical)`, `worker-lost is over`."""
    return f"{group.alert} is over" if group.state == "cleared" else f"{group.alert} ({group.severity})"


def _labels(notice: Notification) -> dict[str, str]:
    alert = notice.alert
    return {
        "alertname": alert.alert,
        "severity": alert.severity,
        "job_name": notice.job,
        "subject": alert.subject,
    } | ({"variant": alert.variant} if alert.variant else {})


def _annotations(notice: Notification) -> dict[str, str]:
    alert = notice.alert
    return {"summary": alert.reason} | ({"description": alert.suggestion} if alert.suggestion else {})


def _common(of: Sequence[dict[str, str]]) -> dict[str, str]:
    return {key: value for key, value in of[0].items() if all(one.get(key) == value for one in of)}


def _escaped(said: str) -> str:
    return said.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


def _time(at: float) -> str:
    return datetime.datetime.fromtimestamp(at, datetime.UTC).isoformat().replace("+00:00", "Z")
