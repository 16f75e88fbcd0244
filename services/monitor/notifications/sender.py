"""Tells one recipient: in order, several together where it likes that, tried again for a while, in nobody's way."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from itertools import groupby

import stamina

from reknit.runtime import log

from .notice import Notice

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
        tell: Callable[[Sequence[Notice]], Awaitable[None]],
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
        self._queue: asyncio.Queue[Notice] = asyncio.Queue(MOST_WAITING)
        self._ending = asyncio.Event()

    def put(self, notice: Notice) -> None:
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

    async def _try(self, notices: Sequence[Notice]) -> None:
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
