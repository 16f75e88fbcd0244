"""Performs the actions that a service's reducer requests for one job."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from reknit._utils import log
from reknit._utils.background_tasks import Tasks

_log = log.get("service")


class ActionQueue:
    """Passes a job's actions to `perform` in order. The constructor starts a task in `tasks`."""

    def __init__(self, job: str, perform: Callable[[Any], Awaitable[None]], tasks: Tasks) -> None:
        self._job = job
        self._perform = perform
        self._queue: asyncio.Queue[Any] = asyncio.Queue()
        # The queued actions and the running one.
        self._pending: set[Any] = set()
        self._task = tasks.start(self._run())

    def enqueue(self, action: Any) -> bool:
        """Queue an action unless an equal one is pending, and return whether it was queued."""
        if action in self._pending:
            return False
        self._pending.add(action)
        self._queue.put_nowait(action)
        return True

    async def all_done(self) -> None:
        """Wait until no action is pending."""
        await self._queue.join()

    def cancel(self) -> None:
        """Cancel the running action, and perform no further actions."""
        self._task.cancel()

    async def _run(self) -> None:
        while True:
            action = await self._queue.get()
            try:
                await self._perform(action)
            except Exception as error:  # noqa: BLE001 - a failed action must not block later actions
                _log.error(
                    "action failed", job=self._job, action=type(action).__name__, exc_info=error
                )
            finally:
                self._pending.discard(action)
                self._queue.task_done()
