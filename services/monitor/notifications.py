"""Delivers notifications to a webhook or a command, with batching and retries."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.formatting import format_count
from reknit.config.settings import MonitorSettings
from reknit.job.status.alerts import AlertGroup, group_alerts

from .alerting import Notification
from .external import run_command, send_json

SEVERITIES = ("info", "warning", "critical")
MAX_QUEUED = 1000
GROUP_SECONDS = 5.0  # Alerts within this time share one message, except in the JSON format.
_FLUSH_TIMEOUT = 2.0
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
        self._deliver = deliver
        self._groups = groups
        self._queue: asyncio.Queue[Notification] = asyncio.Queue(MAX_QUEUED)
        self._ending = asyncio.Event()

    def put(self, notification: Notification) -> None:
        """Queue a notification without blocking."""
        try:
            self._queue.put_nowait(notification)
        except asyncio.QueueFull:
            self._drop(1, "the queue is full")

    @contextlib.asynccontextmanager
    async def sending(self) -> AsyncIterator[None]:
        """Deliver in the background, and wait briefly for the queue to drain on exit."""
        importlib.import_module("stamina")  # The first alert may be about a disk that hangs.
        async with Tasks() as tasks:
            tasks.start(self._send_all())
            try:
                yield
            finally:
                self._ending.set()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._queue.join(), _FLUSH_TIMEOUT)

    async def _send_all(self) -> None:
        while True:
            queued = [await self._queue.get()]
            if self._groups:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._ending.wait(), GROUP_SECONDS)
                while not self._queue.empty():
                    queued.append(self._queue.get_nowait())
            for job in sorted({item.job for item in queued}):
                await self._send([item for item in queued if item.job == job])
            for _ in queued:
                self._queue.task_done()

    async def _send(self, batch: Batch) -> None:
        import stamina  # noqa: PLC0415 - Only a job with recipients needs it.

        def log_retry(details: stamina.instrumentation.RetryDetails) -> None:
            _log.warning("retrying an alert notification", reason=str(details.caused_by))

        stamina.instrumentation.set_on_retry_hooks([log_retry])
        try:
            async for attempt in stamina.retry_context(
                on=OSError, attempts=5, timeout=60.0, wait_max=10.0
            ):
                with attempt:
                    await self._deliver(batch)
            self.sent += len(batch)
        except OSError as error:
            self._drop(len(batch), str(error))

    def _drop(self, count: int, reason: str) -> None:
        self.dropped += count
        message = "failed to send an alert notification"
        _log.warning(message, to=self.recipient, dropped=self.dropped, reason=reason)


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
    await asyncio.to_thread(send_json, "POST", url, body, headers, timeout=5.0)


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
    is_discord = parts.hostname == "discord.com" and parts.path.endswith("/slack")
    return "slack" if is_discord or parts.hostname == "hooks.slack.com" else "json"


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


def _title(group: AlertGroup) -> str:
    return group.alert + (" resolved" if group.state == "cleared" else f" ({group.severity})")


def _escaped(text: str) -> str:
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
