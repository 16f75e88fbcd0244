"""Tests for the payload of Slack webhooks."""

from __future__ import annotations

from reknit.events import Alert
from reknit.services.monitor.alerting import Notification
from reknit.services.monitor.notifications import slack


def test_reason_cannot_mention_a_channel() -> None:
    alert = Alert(
        alert="worker-lost",
        subject="j",
        state="raised",
        severity="warning",
        reason="<!channel>",
        number=1,
    )
    (attachment,) = slack([Notification(alert, id="", job="j", since=0.0)])["attachments"]
    assert "&lt;!channel&gt;" in attachment["text"]
    assert "&lt;!channel&gt;" in attachment["fallback"]
