"""Delivers notifications to a webhook or a command, with batching and retries."""

from __future__ import annotations

import asyncio
import contextlib
import json
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from http.client import HTTPException
from itertools import groupby

import stamina

from reknit.config.settings import MonitorSettings
from reknit.runtime import log
from reknit.runtime.background_tasks import Tasks
from reknit.services.monitor import user_command

from .formats import FORMATS, Format, format_for, headline, text
from .notification import SEVERITIES, Notification

# ------------------------------------------------------------------------------------------- The queue of one recipient


MOST_WAITING = 1000
_LAST = 2.0  # seconds that what waits gets at the end
_log = log.get("notifications")


class DeliveryError(Exception):
    """This try has failed; another one may do."""


class Sender:
    """Holds what is to be told until it was; what does not fit is dropped and counted.

    Args:
        to: who it is, for the log and the figures.
        tell: tells notices of one job, all at once; raises `DeliveryError`.
        wait: seconds from a notice on in which those that come too are told with it; None: each is told alone.
        severities: of the alerts that are told.
        renewed: what is still raised is to be told again and again.
    """

    def __init__(
        self,
        to: str,
        tell: Callable[[Sequence[Notification]], Awaitable[None]],
        *,
        wait: float | None,
        severities: Sequence[str],
        renewed: bool = False,
    ) -> None:
        self.to = to
        self.sent = self.dropped = 0  # notices; dropped: the queue was full, or all tries failed
        self.renewed = renewed
        self._tell = tell
        self._wait = wait
        self._severities = severities
        self._queue: asyncio.Queue[Notification] = asyncio.Queue(MOST_WAITING)
        self._ending = asyncio.Event()

    def put(self, notice: Notification) -> None:
        """Tell it soon, if it is grave enough; returns at once."""
        if notice.alert.severity not in self._severities:
            return
        try:
            self._queue.put_nowait(notice)
        except asyncio.QueueFull:
            self._drop(1, "the queue is full")

    @contextlib.asynccontextmanager
    async def sending(self) -> AsyncIterator[None]:
        """Tell while inside; at the end what waits gets a moment."""
        task = asyncio.create_task(self._send_all())
        try:
            yield
        finally:
            self._ending.set()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._queue.join(), _LAST)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _send_all(self) -> None:
        while True:
            notices = [await self._queue.get()]
            if self._wait is not None:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._ending.wait(), self._wait)
                while not self._queue.empty():
                    notices.append(self._queue.get_nowait())
            for _, of_job in groupby(sorted(notices, key=lambda notice: notice.job), key=lambda notice: notice.job):
                await self._try(list(of_job))
            for _ in notices:
                self._queue.task_done()

    async def _try(self, notices: Sequence[Notification]) -> None:
        try:
            async for attempt in stamina.retry_context(on=DeliveryError, attempts=5, timeout=60.0, wait_max=10.0):
                with attempt:
                    await self._tell(notices)
            self.sent += len(notices)
        except DeliveryError as error:
            self._drop(len(notices), str(error))

    def _drop(self, count: int, reason: str) -> None:
        self.dropped += count
        _log.warning("alert not sent", to=self.to, dropped=self.dropped, reason=reason)


# ------------------------------------------------------------------------------------------------------------- Webhooks


WEBHOOK_TIMEOUT = 5.0


def _webhook_delivery(url: str, format_: Format) -> Callable[[Sequence[Notification]], Awaitable[None]]:
    """Return what posts notices to an address; the id of the first is the post's `Idempotency-Key`."""

    async def tell(notices: Sequence[Notification]) -> None:
        body = json.dumps(format_.body(notices)).encode()
        try:
            await asyncio.to_thread(_post, url, notices[0].id, body)
        except (OSError, HTTPException, ValueError) as error:  # ValueError: an address that cannot be one
            raise DeliveryError(str(error)) from error

    return tell


def _post(url: str, id_: str, body: bytes) -> None:
    headers = {"Content-Type": "application/json", "User-Agent": "reknit-monitor"}
    if id_:  # what is told again has none
        headers["Idempotency-Key"] = id_
    request = urllib.request.Request(url, body, headers, method="POST")  # noqa: S310 - the scheme was checked
    with urllib.request.urlopen(request, timeout=WEBHOOK_TIMEOUT) as answer:  # noqa: S310
        answer.read()


# ------------------------------------------------------------------------------------------------------------- Commands


COMMAND_TIMEOUT = 30.0


def _command_delivery(command: str) -> Callable[[Sequence[Notification]], Awaitable[None]]:
    """Return what runs a shell command: `$1` is a headline, `$2` a text, stdin has one line of JSON an alert.

    What it exits with other than 0, or what runs for more than 30 s, has failed, and is tried again.
    """

    async def tell(notices: Sequence[Notification]) -> None:
        words = ("/bin/sh", "-c", command, "reknit-alert", headline(notices), text(notices))
        lines = "".join(json.dumps(notice.plain()) + "\n" for notice in notices).encode()
        try:
            await user_command.run(words, patience=COMMAND_TIMEOUT, told=lines)
        except OSError as error:
            raise DeliveryError(str(error)) from error

    return tell


# ------------------------------------------------------------------------------------------------------- All recipients


def recipients(settings: MonitorSettings) -> list[Sender]:
    """Return a sender for the webhook and one for the command, if they are set."""
    url, command, wait = settings.alert_webhook, settings.alert_command, settings.alert_group
    name = format_for(url) if settings.alert_format == "auto" else settings.alert_format
    severities = SEVERITIES[SEVERITIES.index(settings.alert_severity) :]
    found = []
    if url:
        format_ = FORMATS[name]
        found.append(
            Sender(
                "webhook",
                _webhook_delivery(url, format_),
                wait=(wait if format_.waits else 0.0) if format_.together else None,
                severities=severities,
                renewed=format_.renewed,
            )
        )
    if command:
        found.append(Sender("command", _command_delivery(command), wait=wait, severities=severities))
    return found


RENEW_EVERY = 60.0
_alert_log = log.get("monitor")


class Notifier:
    """What the service does with a notice."""

    def __init__(self, senders: Sequence[Sender]) -> None:
        self.senders = senders

    def tell(self, notice: Notification) -> None:
        """Write an alert that is on the log into the service's own log; if it is not silenced, have it sent."""
        alert = notice.alert
        fields = {"job": notice.job, "alert": alert.alert, "subject": alert.subject, "number": alert.number}
        if notice.silenced:
            fields["silenced"] = True
        grave = alert.state == "raised" and alert.severity != "info"
        say = _alert_log.warning if grave else _alert_log.info
        say(f"alert {alert.state}: {alert.reason}", **fields, severity=alert.severity)
        if not notice.silenced:
            for sender in self.senders:
                sender.put(notice)

    @contextlib.asynccontextmanager
    async def sending(self, raised: Callable[[], Iterable[Notification]]) -> AsyncIterator[None]:
        """Send while inside; `raised` returns what is raised now and not silenced."""
        async with Tasks() as tasks, contextlib.AsyncExitStack() as held:
            tasks.start(self._renew(raised))
            for sender in self.senders:
                await held.enter_async_context(sender.sending())
            yield

    async def _renew(self, raised: Callable[[], Iterable[Notification]]) -> None:
        senders = [sender for sender in self.senders if sender.renewed]
        while senders:
            await asyncio.sleep(RENEW_EVERY)
            for notice in raised():
                for sender in senders:
                    sender.put(notice)
