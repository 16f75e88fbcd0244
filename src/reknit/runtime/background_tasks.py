"""Tasks that run beside whoever started them: asyncio itself keeps no hold of a task, so one may vanish halfway."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Self


class Tasks:
    """Keeps tasks until they are done; what they raise is their own business."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.stop()

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Begin something on the running loop; returns at once."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    def cancel(self) -> None:
        """Ask all that run to end."""
        for task in self._running:
            task.cancel()

    async def stop(self) -> None:
        """End all that run."""
        self.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
