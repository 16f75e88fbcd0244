"""A NATS subscription that can move from one nats-py client to its replacement."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import nats.errors
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription

from reknit._utils import log

# A bounded subscription drops messages beyond these two limits.
PENDING_MESSAGES = 64 * 1024
PENDING_BYTES = 64 * 1024 * 1024

_log = log.get("bus")


class Subscriber:
    """A subscription that survives reconnects, created by `Connection.subscribe`.

    The callback runs for each message in order, and its exceptions are logged. Subscriptions with
    the same `queue` form a queue group, in which only one of them receives each message. A
    `bounded` subscription drops messages when too many are pending.
    """

    def __init__(
        self,
        subject: str,
        callback: Callable[[Msg], None],
        on_stop: Callable[[Subscriber], None],
        *,
        queue: str = "",
        bounded: bool = True,
    ) -> None:
        self.subject = subject
        self.on_drop: Callable[[], None] | None = None
        self._callback = callback
        self._on_stop = on_stop
        self._queue = queue
        self._bounded = bounded
        self._subscription: Subscription | None = None
        self._client: Client | None = None
        self._stopped = False

    async def activate(self, client: Client) -> None:
        """Activate this subscription on a nats-py client.

        This is repeated whenever the client is replaced. A subscriber that is created while a new
        client connects is activated on it twice, and the second subscription replaces the first.
        """
        # The first one cannot be kept, because nats-py discards it if a handshake fails.
        if client is self._client and self._subscription is not None:
            with contextlib.suppress(nats.errors.Error):
                await self._subscription.unsubscribe()
        # nats-py treats 0 as no limit.
        max_messages = PENDING_MESSAGES if self._bounded else 0
        max_bytes = PENDING_BYTES if self._bounded else 0
        self._subscription = await client.subscribe(
            self.subject,
            queue=self._queue,
            cb=self._on_message,
            pending_msgs_limit=max_messages,
            pending_bytes_limit=max_bytes,
        )
        self._client = client
        if self._stopped:  # The owner can call `stop` while a new client connects.
            await self.stop()

    def is_served_by(self, subscription: Subscription) -> bool:
        """Return whether the given nats-py subscription delivers this object's messages."""
        return self._subscription is subscription

    @property
    def pending(self) -> int:
        """Number of received messages that have not been passed to the callback yet."""
        return self._subscription.pending_msgs if self._subscription is not None else 0

    async def stop(self) -> None:
        """Cancel the NATS subscription. Its callback receives no further messages."""
        self._stopped = True
        self._on_stop(self)
        subscription = self._subscription
        self._subscription = None
        if subscription is not None:
            with contextlib.suppress(nats.errors.Error):  # The connection is already closed.
                await subscription.unsubscribe()

    async def _on_message(self, message: Msg) -> None:
        if self._subscription is None:
            return
        try:
            self._callback(message)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - must not end the subscription
            # A synchronous callback cannot be cancelled, so a CancelledError here was raised by the
            # callback itself.
            _log.error("subscription callback failed", subject=message.subject, exc_info=error)
