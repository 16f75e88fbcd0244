"""Tells all recipients of each alert, and those that forget again and again of what is still raised."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Sequence

from reknit.runtime import log
from reknit.runtime.background_tasks import Tasks

from .notice import Notice
from .sender import Sender

RENEW_EVERY = 60.0
_log = log.get("monitor")


class Notifier:
    """What the service does with a notice."""

    def __init__(self, senders: Sequence[Sender]) -> None:
        self.senders = senders

    def tell(self, notice: Notice) -> None:
        """Write an alert that is on the log into the service's own log; if it is not silenced, have it sent."""
        alert = notice.alert
        fields = {"job": notice.job, "alert": alert.alert, "subject": alert.subject, "number": alert.number}
        if notice.silenced:
            fields["silenced"] = True
        grave = alert.state == "raised" and alert.severity != "info"
        say = _log.warning if grave else _log.info
        say(f"alert {alert.state}: {alert.reason}", **fields, severity=alert.severity)
        if not notice.silenced:
            for sender in self.senders:
                sender.put(notice)

    @contextlib.asynccontextmanager
    async def sending(self, raised: Callable[[], Iterable[Notice]]) -> AsyncIterator[None]:
        """Send while inside; `raised` returns what is raised now and not silenced."""
        async with Tasks() as tasks, contextlib.AsyncExitStack() as held:
            tasks.start(self._renew(raised))
            for sender in self.senders:
                await held.enter_async_context(sender.sending())
            yield

    async def _renew(self, raised: Callable[[], Iterable[Notice]]) -> None:
        senders = [sender for sender in self.senders if sender.renewed]
        while senders:
            await asyncio.sleep(RENEW_EVERY)
            for notice in raised():
                for sender in senders:
                    sender.put(notice)
