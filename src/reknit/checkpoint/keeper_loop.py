"""Reads and writes a service's `CarriedRecords` on a task of its own, because storage may hang."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from reknit._utils import log
from reknit._utils.background_tasks import Tasks, wait_for_event
from reknit._utils.errors import ReknitError

_MIN_PAUSE = 1.0  # Google Cloud Storage permits one write per second to an object.
_FLUSH_TIMEOUT = 2.0
_log = log.get("checkpoint")


class KeeperLoop:
    """Runs an update after `wake`, repeats it until it succeeds, and runs it once more on exit.

    The pause between two updates is at least the share `pause_share` of the loop's uptime.
    """

    def __init__(self, subject: str, *, pause_share: float = 0.0) -> None:
        self._subject = subject
        self._pause_share = pause_share
        self._is_due = asyncio.Event()
        self._is_urgent = asyncio.Event()
        self.is_ending = False

    def wake(self, *, is_urgent: bool = False) -> None:
        """Schedule an update. An urgent one ends the current pause."""
        self._is_due.set()
        if is_urgent:
            self._is_urgent.set()

    @contextlib.asynccontextmanager
    async def running(self, update: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
        """Work in the background, and store the latest changes on exit, as for a handover."""
        async with Tasks() as tasks:
            task = tasks.start(self._run(update))
            try:
                yield
            finally:
                self.is_ending = True
                self.wake(is_urgent=True)
                await asyncio.wait({task}, timeout=_FLUSH_TIMEOUT)

    async def _run(self, update: Callable[[], Awaitable[None]]) -> None:
        started = time.monotonic()
        is_failing = False
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            self._is_urgent.clear()
            is_last = self.is_ending
            pause = max(_MIN_PAUSE, self._pause_share * (time.monotonic() - started))
            try:
                await update()
                is_failing = False
            except (ReknitError, OSError) as error:
                if not is_failing:
                    _log.warning(f"failed to keep {self._subject}; retrying", reason=str(error))
                is_failing, pause = True, _MIN_PAUSE
                self.wake()
            if is_last:
                return
            await wait_for_event(self._is_urgent, pause)
