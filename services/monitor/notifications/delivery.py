"""Delivers notifications to a webhook or a command, with batching and retries."""

from __future__ import annotations

import asyncio
import contextlib
import json
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from http.client import HTTPException
from itertools import groupby
from operator import attrgetter

import stamina

from reknit._utils import log
from reknit.config.settings import MonitorSettings
from reknit.services.monitor import user_command

from .formats import FORMATS, SEVERITIES, Notification, format_for, headline, text

# ----------------------------------------------------------------------- The queue of one recipient


MAX_QUEUED = 1000
GROUP_SECONDS = 5.0  # Seconds for which alerts are collected into one notification.
_FLUSH_TIMEOUT = 2.0  # Seconds allowed for delivering queued notifications at shutdown.
_log = log.get("notifications")
stamina.instrumentation.set_on_retry_hooks(
    [lambda retry: _log.warning("retrying an alert notification", reason=str(retry.caused_by))]
)


class DeliveryError(Exception):
    """An attempt to deliver a notification failed, and may be retried."""


class Sender:
    """Queues alert notifications for one recipient, and delivers them with retries.

    Notifications are dropped and counted if the queue is full or all attempts fail.

    Args:
        recipient: The name of the recipient in logs and metrics.
        deliver: Delivers a batch of notifications for one job. Raises `DeliveryError` on failure.
        batch_seconds: Seconds for which further notifications are collected into a batch. None
            disables batching.
        severities: The severities of the alerts to deliver.
    """

    def __init__(
        self,
        recipient: str,
        deliver: Callable[[Sequence[Notification]], Awaitable[None]],
        *,
        batch_seconds: float | None,
        severities: Sequence[str],
    ) -> None:
        self.recipient = recipient
        self.sent = 0
        self.dropped = 0
        self._deliver = deliver
        self._batch_seconds = batch_seconds
        self._severities = severities
        self._queue: asyncio.Queue[Notification] = asyncio.Queue(MAX_QUEUED)
        self._ending = asyncio.Event()

    def put(self, notification: Notification) -> None:
        """Queue a notification without blocking, unless its severity is filtered out."""
        if notification.alert.severity not in self._severities:
            return
        try:
            self._queue.put_nowait(notification)
        except asyncio.QueueFull:
            self._drop(1, "the queue is full")

    @contextlib.asynccontextmanager
    async def sending(self) -> AsyncIterator[None]:
        """Deliver notifications while the context is active.

        On exit, wait briefly for the queue to drain.
        """
        task = asyncio.create_task(self._send_all())
        try:
            yield
        finally:
            self._ending.set()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._queue.join(), _FLUSH_TIMEOUT)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _send_all(self) -> None:
        while True:
            notifications = [await self._queue.get()]
            if self._batch_seconds is not None:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._ending.wait(), self._batch_seconds)
                while not self._queue.empty():
                    notifications.append(self._queue.get_nowait())

            notifications.sort(key=attrgetter("job"))
            for _, batch in groupby(notifications, key=attrgetter("job")):
                await self._deliver_with_retries(list(batch))
            for _ in notifications:
                self._queue.task_done()

    async def _deliver_with_retries(self, notifications: Sequence[Notification]) -> None:
        try:
            async for attempt in stamina.retry_context(
                on=DeliveryError, attempts=5, timeout=60.0, wait_max=10.0
            ):
                with attempt:
                    await self._deliver(notifications)
            self.sent += len(notifications)
        except DeliveryError as error:
            self._drop(len(notifications), str(error))

    def _drop(self, count: int, reason: str) -> None:
        self.dropped += count
        _log.warning(
            "failed to send an alert notification",
            to=self.recipient,
            dropped=self.dropped,
            reason=reason,
        )


# ----------------------------------------------------------------------------------------- Webhooks


WEBHOOK_TIMEOUT = 5.0


def _webhook_delivery(
    url: str, format_: str
) -> Callable[[Sequence[Notification]], Awaitable[None]]:
    """Return a function that posts notifications to `url`.

    The ID of the first notification is sent as the `Idempotency-Key`.
    """

    async def deliver(notifications: Sequence[Notification]) -> None:
        body = json.dumps(FORMATS[format_](notifications)).encode()
        try:
            await asyncio.to_thread(_post, url, notifications[0].id, body)
        except (OSError, HTTPException, ValueError) as error:  # A malformed URL raises ValueError.
            raise DeliveryError(str(error)) from error

    return deliver


def _post(url: str, id_: str, body: bytes) -> None:
    headers = {
        "Content-Type": "application/json",
        "User-Agent": "reknit-monitor",
        "Idempotency-Key": id_,
    }
    request = urllib.request.Request(url, body, headers, method="POST")  # noqa: S310 - The scheme was validated.
    with urllib.request.urlopen(request, timeout=WEBHOOK_TIMEOUT) as response:  # noqa: S310
        response.read()


# ----------------------------------------------------------------------------------------- Commands


COMMAND_TIMEOUT = 30.0


def _command_delivery(command: str) -> Callable[[Sequence[Notification]], Awaitable[None]]:
    """Return a function that delivers notifications by running a shell command.

    The command receives a headline as `$1`, the full text as `$2`, and one line of JSON per alert
    on stdin. A nonzero exit code or a run time of more than 30 seconds counts as a failure, and is
    retried.
    """

    async def deliver(notifications: Sequence[Notification]) -> None:
        argv = (
            "/bin/sh",
            "-c",
            command,
            "reknit-alert",
            headline(notifications),
            text(notifications),
        )
        lines = "".join(
            json.dumps(notification.plain()) + "\n" for notification in notifications
        ).encode()
        try:
            await user_command.run(argv, timeout_seconds=COMMAND_TIMEOUT, stdin=lines)
        except OSError as error:
            raise DeliveryError(str(error)) from error

    return deliver


# ----------------------------------------------------------------------------------- All recipients


def recipients(settings: MonitorSettings) -> list[Sender]:
    """Return the senders for the configured alert webhook and alert command."""
    url = settings.alert_webhook
    command = settings.alert_command
    name = format_for(url) if settings.alert_format == "auto" else settings.alert_format
    severities = SEVERITIES[SEVERITIES.index(settings.alert_severity) :]
    senders = []
    if url:
        senders.append(
            Sender(
                "webhook",
                _webhook_delivery(url, name),
                batch_seconds=GROUP_SECONDS if name == "slack" else None,
                severities=severities,
            )
        )
    if command:
        senders.append(
            Sender(
                "command",
                _command_delivery(command),
                batch_seconds=GROUP_SECONDS,
                severities=severities,
            )
        )
    return senders


_alert_log = log.get("monitor")


class Notifier:
    """Logs alert notifications, and forwards them to the webhook and the alert command."""

    def __init__(self, senders: Sequence[Sender]) -> None:
        self.senders = senders

    def notify(self, notification: Notification) -> None:
        """Log a notification, and queue it for delivery."""
        alert = notification.alert
        fields = {
            "job": notification.job,
            "alert": alert.alert,
            "subject": alert.subject,
            "number": alert.number,
        }
        is_problem = alert.state == "raised" and alert.severity != "info"
        write_log = _alert_log.warning if is_problem else _alert_log.info
        write_log(f"alert {alert.state}: {alert.reason}", **fields, severity=alert.severity)
        for sender in self.senders:
            sender.put(notification)

    @contextlib.asynccontextmanager
    async def sending(self) -> AsyncIterator[None]:
        """Deliver alert notifications in the background while the context is active."""
        async with contextlib.AsyncExitStack() as stack:
            for sender in self.senders:
                await stack.enter_async_context(sender.sending())
            yield
