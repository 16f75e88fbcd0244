"""Tests for the payload of Slack webhooks."""

from __future__ import annotations

import re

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


def test_no_text_has_a_plain_mention() -> None:
    text = "``` @channel @here x@everyone &#64;all"
    alert = Alert(
        alert="job-failed",
        subject="j",
        state="raised",
        severity="critical",
        reason=text,
        suggestion=text,
    )
    (attachment,) = slack([Notification(alert, id="", job="j", since=0.0)])["attachments"]
    for field in attachment["text"], attachment["fallback"]:
        assert "channel" in field
        assert not re.search(r"@\w|&#", field)
