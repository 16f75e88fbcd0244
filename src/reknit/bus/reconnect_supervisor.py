"""Detects that nats-py has stopped reconnecting, and runs the task that replaces its client."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any

from reknit._utils.background_tasks import Tasks

# Seconds without a reconnect attempt after which nats-py's reconnect task is presumed dead.
_RECONNECT_STALL_TIMEOUT = 15.0
# Seconds between two checks for such a stall.
_CHECK_INTERVAL = 1.0


class ReconnectSupervisor:
    """Owns the background tasks of a `Connection`.

    Args:
        usable: Set while the connection is usable.
        recreate_client: Connects with a new nats-py client. It receives the reason.
    """

    def __init__(
        self, usable: asyncio.Event, recreate_client: Callable[[str], Coroutine[Any, Any, None]]
    ) -> None:
        self._usable = usable
        self._recreate_client = recreate_client
        # Monotonic time of the latest sign that nats-py is still trying to reconnect.
        self._last_attempt_at = 0.0
        self._tasks = Tasks()
        self._reconnect_watchdog: asyncio.Task[None] | None = None
        self._recreation: asyncio.Task[None] | None = None

    def record_attempt(self) -> None:
        """Record a sign that nats-py is still trying to reconnect."""
        self._last_attempt_at = time.monotonic()

    def watch(self) -> None:
        """Start to watch nats-py's attempts after a disconnect."""
        if self._reconnect_watchdog is None or self._reconnect_watchdog.done():
            self._reconnect_watchdog = self._tasks.start(self._watch_reconnect())

    def close(self) -> None:
        """Cancel all tasks."""
        self._tasks.cancel()

    async def _watch_reconnect(self) -> None:
        """Replace the nats-py client if it stops trying to restore a broken connection."""
        while not self._usable.is_set():
            await asyncio.sleep(_CHECK_INTERVAL)
            if self._usable.is_set():
                return
            if time.monotonic() - self._last_attempt_at > _RECONNECT_STALL_TIMEOUT:
                self.start_recreation("the client library stopped reconnecting")
                return

    def start_recreation(self, reason: str) -> None:
        """Replace the client in the background, and cancel any earlier replacement."""
        # Two tasks would keep closing each other's client.
        if self._recreation is not None:
            self._recreation.cancel()
        self._recreation = self._tasks.start(self._recreate_client(reason))
