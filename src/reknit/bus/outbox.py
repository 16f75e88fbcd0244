"""A queue that publishes events in the background, in order, and retries during broker outages."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from reknit._utils import log
from reknit._utils.errors import ControlPlaneUnreachable, LogReplaced, ReknitError

from .connection import Forbidden

CAPACITY = 100_000  # The maximum number of queued events.
_PAUSE = 1.0  # Seconds between attempts while the broker is unreachable.

_log = log.get("outbox")


@dataclass(frozen=True, slots=True)
class OutboxMessage:
    """An encoded event that is ready to be published."""

    subject: str
    data: bytes
    headers: dict[str, str]


class Outbox:
    """Publishes queued messages to the event log in order.

    A message is retried while the broker is unreachable, and is dropped if the broker rejects it.
    The broker deduplicates retries by the message ID in the headers.
    """

    def __init__(self, append: Callable[[OutboxMessage], Awaitable[object]]) -> None:
        # Number of dropped messages by cause: the queue was `full`, or the broker rejected them
        # (`forbidden`, `refused`).
        self.dropped: Counter[str] = Counter()
        self._append = append
        self._messages: deque[OutboxMessage] = deque()
        self._not_empty = asyncio.Event()
        self._empty = asyncio.Event()
        self._empty.set()
        self._task = asyncio.create_task(self._run(), name="outbox")

    def __len__(self) -> int:
        return len(self._messages)

    def put(self, message: OutboxMessage) -> None:
        """Queue an event for publishing.

        If the queue is full, the event is dropped and an error is logged.
        """
        if len(self._messages) >= CAPACITY:
            self._drop(message, "full", f"the outbox already holds {CAPACITY} events")
            return
        self._messages.append(message)
        self._empty.clear()
        self._not_empty.set()

    def clear(self) -> None:
        """Discard the events that have not been stored yet."""
        self._messages.clear()

    async def flush(self, timeout: float) -> bool:
        """Wait until all queued events are published.

        Return False if that takes longer than `timeout` seconds.
        """
        try:
            async with asyncio.timeout(timeout):
                await self._empty.wait()
        except TimeoutError:
            return False
        return True

    async def stop(self) -> None:
        """Stop publishing immediately, and log a warning if queued messages are lost."""
        self._task.cancel()
        await asyncio.wait({self._task})
        if self._messages:
            _log.warning("the outbox was closed with unpublished events", lost=len(self._messages))

    async def _run(self) -> None:
        while True:
            while not self._messages:
                self._empty.set()
                self._not_empty.clear()
                await self._not_empty.wait()

            message = self._messages[0]
            try:
                await self._append(message)
            except Forbidden as error:
                self._drop(message, "forbidden", str(error))
            except LogReplaced:
                continue  # The broker is reachable, so retry immediately with its new event log.
            except ControlPlaneUnreachable as error:
                _log.warning(
                    "waiting for the broker", pending=len(self._messages), reason=str(error)
                )
                await asyncio.sleep(_PAUSE)
                continue
            except ReknitError as error:
                self._drop(message, "refused", str(error))
            except Exception as error:  # noqa: BLE001 - one message must not block the queue
                _log.error("failed to publish an event", subject=message.subject, exc_info=error)
                self._drop(message, "refused", str(error))

            # `clear` may have been called while the message was being sent.
            if self._messages and self._messages[0] is message:
                self._messages.popleft()

    def _drop(self, message: OutboxMessage, cause: str, reason: str) -> None:
        self.dropped[cause] += 1
        count = self.dropped[cause]
        if count == 1 or count % 1000 == 0:
            _log.error(
                "event dropped", subject=message.subject, cause=cause, dropped=count, reason=reason
            )
