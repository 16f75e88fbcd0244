"""Delivers notifications to a webhook or a command, with batching and retries."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit

from reknit._utils import log
from reknit._utils.background_tasks import Tasks, wait_for_event
from reknit._utils.backoff import pauses
from reknit._utils.formatting import format_count
from reknit.config.settings import MonitorSettings
from reknit.events import Alert
from reknit.job.status.alerts import SEVERITIES, AlertType, group_alerts

from .alerting import Notification
from .external import run_command, send_json

MAX_QUEUED = 1000
GROUP_SECONDS = 5.0  # Alerts within this time share one message, except in the JSON format.
_FLUSH_TIMEOUT = 2.0
# After this many attempts, a failure is reported, and only an outage is retried further.
_QUICK_ATTEMPTS = 5
_MAX_ATTEMPTS = 20  # These take about 12 minutes, unless the recipient requests longer delays.
_MIN_BACKOFF = 0.2
_MAX_BACKOFF = 60.0
_MAX_RETRY_AFTER = 3600.0
_COLORS = {"info": "#5b7fa6", "warning": "warning", "critical": "danger"}
_JSON_FIELDS = (
    "alert",
    "variant",
    "subject",
    "number",
    "state",
    "severity",
    "reason",
    "suggestion",
    "details",
)
_log = log.get("notifications")

Batch = Sequence[Notification]  # The notifications of one job.


class Sender:
    """The queue of one recipient. It drops notifications if it is full or all attempts fail."""

    def __init__(
        self, recipient: str, deliver: Callable[[Batch], Awaitable[None]], *, groups: bool
    ) -> None:
        self.recipient = recipient
        self.sent = self.dropped = 0
        self.failures: dict[str, str] = {}  # The cause for each job, until a delivery succeeds.
        self._unsent: list[Notification] = []  # Taken from the queue, but not sent or dropped.
        self._latest_error = ""
        self._deliver = deliver
        self._groups = groups
        self._queue: asyncio.Queue[Notification] = asyncio.Queue(MAX_QUEUED)
        self._ending = asyncio.Event()

    def put(self, notification: Notification) -> None:
        """Queue a notification without blocking."""
        alert = notification.alert
        if (alert.alert, alert.subject) == (
            AlertType.NOTIFICATION_FAILED.value.name,
            self.recipient,
        ):
            return
        try:
            self._queue.put_nowait(notification)
        except asyncio.QueueFull:
            self._drop([notification], "the queue is full")

    @contextlib.asynccontextmanager
    async def sending(self) -> AsyncIterator[None]:
        """Deliver in the background, and wait briefly for the queue to drain on exit."""
        async with Tasks() as tasks:
            tasks.start(self._send_all())
            try:
                yield
            finally:
                self._ending.set()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._queue.join(), _FLUSH_TIMEOUT)
                self._take_queued()
                for batch in _by_job(self._unsent):
                    cause = self._latest_error or "no response"
                    self._drop(batch, f"{cause}, and the monitor has stopped")

    def _take_queued(self) -> None:
        while not self._queue.empty():
            self._unsent.append(self._queue.get_nowait())

    async def _send_all(self) -> None:
        while True:
            self._unsent = [await self._queue.get()]
            if self._groups:
                await wait_for_event(self._ending, GROUP_SECONDS)
                self._take_queued()
            for batch in _by_job(self._unsent):
                await self._send(batch)
                for item in batch:
                    self._unsent.remove(item)
                    self._queue.task_done()

    async def _send(self, batch: Batch) -> None:
        """Send a batch, or drop it after the last attempt."""
        for number, pause in enumerate(pauses(_MIN_BACKOFF, _MAX_BACKOFF, spread=0.1), start=1):
            try:
                await self._deliver(batch)
                break
            except OSError as error:
                # A command's error output may quote the secret URL to which the command posts.
                reason = self._latest_error = re.sub(r"https?://\S+", "<URL>", str(error))
                _log.warning("an attempt to send an alert failed", to=self.recipient, reason=reason)
                if number >= _attempt_limit(error):
                    self._drop(batch, reason)
                    return
                delay = _retry_after(error)
                if number >= _QUICK_ATTEMPTS or delay > _MAX_BACKOFF:
                    self.failures[batch[0].job] = reason
                await asyncio.sleep(delay + pause)
        self.sent += len(batch)
        self.failures.pop(batch[0].job, None)
        self._latest_error = ""

    def _drop(self, batch: Batch, reason: str) -> None:
        self.dropped += len(batch)
        self.failures[batch[0].job] = reason
        message = "failed to send an alert notification"
        _log.warning(message, to=self.recipient, dropped=self.dropped, reason=reason)


def _by_job(notifications: Sequence[Notification]) -> list[Batch]:
    jobs = sorted({item.job for item in notifications})
    return [[item for item in notifications if item.job == job] for job in jobs]


def _attempt_limit(error: OSError) -> int:
    """Return how many attempts an error permits. Only an outage of a webhook permits all."""
    if isinstance(error, HTTPError):
        if error.code < HTTPStatus.BAD_REQUEST:
            return 1  # The recipient may have processed the request before its redirect.
        is_busy = error.code in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
        is_outage = is_busy or error.code >= HTTPStatus.INTERNAL_SERVER_ERROR
    else:
        is_outage = isinstance(error, URLError | ConnectionError | TimeoutError)
    return _MAX_ATTEMPTS if is_outage else _QUICK_ATTEMPTS


def _retry_after(error: OSError) -> float:
    """Return the delay from a response's `Retry-After`, which is a number of seconds or a date."""
    from email.utils import mktime_tz, parsedate_tz  # noqa: PLC0415 - Only a failure needs them.

    value = error.headers.get("Retry-After", "") if isinstance(error, HTTPError) else ""
    try:
        date = parsedate_tz(value)
        seconds = mktime_tz(date) - time.time() if date else float(value)
    except (ValueError, OverflowError):
        return 0.0
    return min(seconds, _MAX_RETRY_AFTER) if seconds > 0 else 0.0


def recipients(settings: MonitorSettings) -> list[Sender]:
    """Return the senders for the configured webhook and command."""
    senders = []
    if url := settings.alert_webhook:
        name = format_for(url) if settings.alert_format == "auto" else settings.alert_format
        senders.append(Sender("webhook", partial(_post, url, name), groups=name == "slack"))
    if command := settings.alert_command:
        senders.append(Sender("command", partial(_run, command), groups=True))
    return senders


def notify(notification: Notification, senders: Sequence[Sender], min_severity: str) -> None:
    """Log a notification, and queue it for each recipient if it is severe enough."""
    alert = notification.alert
    write = _log.warning if alert.state == "raised" and alert.severity != "info" else _log.info
    write(
        f"alert {alert.state}: {alert.reason}",
        job=notification.job,
        alert=alert.alert,
        subject=alert.subject,
        number=alert.number,
        severity=alert.severity,
    )
    if SEVERITIES.index(alert.severity) >= SEVERITIES.index(min_severity):
        for sender in senders:
            sender.put(notification)


async def _post(url: str, format_name: str, batch: Batch) -> None:
    body = slack(batch) if format_name == "slack" else _to_json(batch[0])
    headers = {"User-Agent": "reknit-monitor", "Idempotency-Key": batch[0].id}
    is_remote = urlsplit(url).hostname not in ("localhost", "127.0.0.1", "::1")
    await asyncio.to_thread(send_json, "POST", url, body, headers, timeout=5.0, use_proxy=is_remote)


async def _run(command: str, batch: Batch) -> None:
    """Pass a headline as `$1`, the full text as `$2`, and a line of JSON per alert on stdin."""
    lines = []
    for group in group_alerts(item.alert for item in batch):
        suggestion = f" ({group.suggestion})" if group.suggestion else ""
        lines.append(f"{_title(group)}: {group.reason}{suggestion}")
    argv = ("/bin/sh", "-c", command, "reknit-alert", headline(batch), "\n".join(lines))
    stdin = "".join(json.dumps(_to_json(item)) + "\n" for item in batch)
    await run_command(argv, timeout=30.0, stdin=stdin.encode())


def format_for(url: str) -> str:
    """Infer the format of a webhook's payload from its URL."""
    parts = urlsplit(url)
    if parts.hostname in ("discord.com", "discordapp.com") and parts.path.endswith("/slack"):
        return "slack"
    return "slack" if parts.hostname in ("hooks.slack.com", "hooks.slack-gov.com") else "json"


def _to_json(notification: Notification) -> dict[str, Any]:
    fields = {name: getattr(notification.alert, name) for name in _JSON_FIELDS}
    return {"job": notification.job, **fields, "since": notification.since}


def slack(batch: Batch) -> dict[str, Any]:
    """Return the payload for a webhook of Slack, Mattermost, Rocket.Chat or Discord."""
    attachments = []
    for group in group_alerts(item.alert for item in batch):
        suggestion = f"\n_{group.suggestion}_" if group.suggestion else ""
        attachments.append(
            {
                "color": "good" if group.state == "cleared" else _COLORS[group.severity],
                "title": _title(group),
                "text": _escaped(group.reason + suggestion),
                "fallback": _escaped(f"{_title(group)}: {group.reason}"),
                "mrkdwn_in": ["text"],
            }
        )
    return {"text": _escaped(headline(batch)), "attachments": attachments}


def headline(batch: Batch) -> str:
    """Summarize a batch in one line."""
    job = batch[0].job
    raised = [item.alert for item in batch if item.alert.state == "raised"]
    if not raised:
        return f"job {job}: {format_count(len(batch), 'alert')} cleared"
    worst = max(raised, key=lambda alert: SEVERITIES.index(alert.severity))
    more = f" and {format_count(len(raised) - 1, 'more alert')}" if len(raised) > 1 else ""
    return f"job {job}: {worst.alert} ({worst.severity}){more}"


def _title(group: Alert) -> str:
    return group.alert + (" resolved" if group.state == "cleared" else f" ({group.severity})")


def _escaped(text: str) -> str:
    # Mattermost and Discord find mentions in plain text. Unlike a code block, which the text could
    # close, a zero-width space always breaks them.
    text = text.replace("@", "@\N{ZERO WIDTH SPACE}")
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
